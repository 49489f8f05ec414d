"use strict";
// What all parts of the page use: elements, numbers, the time, colours, questions to the server.
//
// Names, keys and functions come from users: they are only ever put into text nodes and attributes.

const TOKEN = new URLSearchParams(location.search).get("token");
const SVG = new Set(["svg", "g", "circle", "line", "text", "rect", "path"]);
const COLOURS = 10;
const ENDED = "The dashboard has stopped. Start it again with zcluster dashboard, and open the address that it prints.";
const $ = id => document.getElementById(id);
const clamp = (number, low, high) => Math.min(high, Math.max(low, number));
const calm = matchMedia("(prefers-reduced-motion: reduce)");
let state = null;  // the last answer to /state

function make(tag, attributes = {}, ...children) {
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function ask(path, options = {}) {
  return fetch(path, {...options, headers: {"X-Zcluster-Token": TOKEN}});
}

/** A row of a table that becomes a grid on a narrow screen, where each cell shows the name of its column. */
function stackedRow(table, ...cells) {
  cells.slice(1).forEach((cell, i) => { cell.dataset.label = table.tHead.rows[0].cells[i + 1].textContent; });
  return make("tr", {}, ...cells);
}

/**
 * Poll the server, with `interval()` ms between an answer and the next request. A `path()` of null skips a turn.
 * If there is no answer, `fail` gets a sentence that says why.
 */
async function repeat(path, interval, use, fail = problem => use({problem})) {
  for (;;) {
    if (path() !== null) await load(path()).then(use, error => fail(error.message)).catch(console.error);
    await new Promise(resolve => setTimeout(resolve, interval()));
  }
}

async function load(path) {
  const answer = await ask(path).catch(() => { throw new Error(ENDED); });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

// -- numbers ----------------------------------------------------------------------------------------------------------
const count = number => number.toLocaleString("en-US");
const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

function duration(ms) {
  if (ms < 1) return `${Math.round(1000 * ms)} µs`;
  if (ms < 1000) return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
  if (ms < 60000) return `${(ms / 1000).toFixed(ms < 10000 ? 1 : 0)} s`;
  if (ms >= 3600000) return `${Math.floor(ms / 3600000)} h ${Math.floor(ms % 3600000 / 60000)} min`;
  return `${Math.floor(ms / 60000)} min ${Math.floor(ms % 60000 / 1000)} s`;
}

function size(bytes) {
  if (bytes === null || bytes === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = bytes < 1 ? 0 : Math.min(units.length - 1, Math.floor(Math.log2(bytes) / 10));
  const number = bytes / 1024 ** power;
  return `${power && number < 10 ? number.toFixed(1) : Math.round(number)} ${units[power]}`;
}

function clock(ms, digits = 3) {
  const at = new Date(ms), two = number => String(number).padStart(2, "0");
  const fraction = digits ? "." + String(at.getMilliseconds()).padStart(3, "0").slice(0, digits) : "";
  return `${two(at.getHours())}:${two(at.getMinutes())}:${two(at.getSeconds())}${fraction}`;
}

function nice(number) {
  const power = 10 ** Math.floor(Math.log10(Math.max(number, 1)));
  return [1, 2, 5, 10].map(step => step * power).find(top => top >= number);
}

// -- time -------------------------------------------------------------------------------------------------------------
// Tasks, logs and events are dated by the machine's monotonic clock. `moment.at`: the one that is shown; null: now.
const moment = {at: null, ahead: null};

/** An answer was made at that time: it is at least as late now. */
function hearTime(ms) {
  const ahead = ms - performance.now();
  if (moment.ahead === null || ahead > moment.ahead || moment.ahead - ahead > 1000) moment.ahead = ahead;
}

const present = () => performance.now() + (moment.ahead || 0);
const wallClock = ms => Date.now() - (present() - ms);

// -- drawing on a canvas ----------------------------------------------------------------------------------------------
const theme = {colours: {}, unit: 1, stale: true};  // unit: pixels of one sixteenth of the font size
for (const query of ["(prefers-color-scheme: dark)", "(prefers-contrast: more)"]) {
  matchMedia(query).addEventListener("change", () => { theme.stale = true; });
}
addEventListener("resize", () => { theme.stale = true; });

function readTheme() {
  if (!theme.stale) return theme;
  const style = getComputedStyle(document.documentElement);
  const names = ["ground", "panel", "text", "soft", "line", "lead", "fault", "on-bar", ...Array(COLOURS).keys()];
  for (const name of names) theme.colours[name] = style.getPropertyValue(`--${Number.isInteger(name) ? "c" : ""}${name}`).trim();
  theme.unit = parseFloat(style.fontSize) / 16;
  theme.font = getComputedStyle(document.body).fontFamily;
  theme.stale = false;
  return theme;
}

/** A canvas as wide as its place and `height` high, sharp on every screen, empty. Returns: its context and width. */
function openCanvas(canvas, height) {
  const ratio = devicePixelRatio || 1, width = canvas.clientWidth;
  const [wide, high] = [Math.round(width * ratio), Math.round(height * ratio)];
  if (canvas.width !== wide || canvas.height !== high) {
    canvas.width = wide;
    canvas.height = high;
    canvas.style.height = `${height}px`;
  }
  const context = canvas.getContext("2d");
  context.setTransform(ratio, 0, 0, ratio, 0, 0);
  context.clearRect(0, 0, width, height);
  return {context, width};
}

/** How high a row of the timeline and of the log may be: on a large screen they share what is left of its height. */
function rowHeight(rows, least, most) {
  const {unit} = readTheme();
  if (innerWidth < 1900) return least * unit;
  const column = $("timeline").closest(".column"), gap = 16 * unit;
  const canvases = $("timeline").offsetHeight + $("log").offsetHeight;
  const others = [...column.children].reduce((sum, section) => sum + section.offsetHeight + gap, -canvases);
  const left = innerHeight - column.getBoundingClientRect().top - scrollY - others - 50 * unit;
  return clamp(left / Math.max(1, rows), least * unit, most * unit);
}

const write = (context, size, weight = 400) => { context.font = `${weight} ${size}px ${theme.font}`; };

/** Colours in the order in which names first appear; the same name keeps its own. */
class Colours {
  #of = new Map();
  of(name) {
    if (!this.#of.has(name)) this.#of.set(name, this.#of.size % COLOURS);
    return this.#of.get(name);
  }
}

/** What is shown beside the pointer, or beside what was chosen by keyboard: lines of text, the first one bold. */
function showTip(lines, x, y) {
  const tip = $("tip");
  tip.hidden = !lines;
  if (!lines) return;
  tip.replaceChildren(...lines.filter(Boolean).map((line, i) => make(i ? "div" : "b", {}, line)));
  tip.style.left = tip.style.top = "0";  // as wide as it wants to be
  const [width, height] = [tip.offsetWidth, tip.offsetHeight];
  tip.style.left = `${clamp(x + 14, 6, innerWidth - width - 6)}px`;
  tip.style.top = `${y + 18 + height > innerHeight ? Math.max(6, y - height - 12) : y + 18}px`;
}
