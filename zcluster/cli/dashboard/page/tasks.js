// What workers run and have run: a row a worker, a bar a run, a colour a function; above it the progress by function.

const TASKS_MS = 400, KEPT_MS = 300000, FRAME_MS = 50, DELAY_MS = 700, ROUNDING_MS = .01;
const NAMED_WORKERS_MAX = 12;
const RETURNED = "returned", BY_ITSELF = "run for a program that has borrowed the worker";
const LAST_SEEN = "was running when the recording stopped";
const inOrder = new Intl.Collator("en", {numeric: true});
const KILLED = /^(killed|lost)/;
const tasks = {
  next: 0, bars: new Map(), running: {}, workers: [], functions: [], recorded: [], since: null, problem: null,
  span: 30000, held: null, chosen: null, colours: new Colours(), drawn: 0, pause: FRAME_MS,
};

function takeTasks(found) {
  tasks.problem = found.problem || null;
  tasks.running = found.running || {};
  if (found.workers) Object.assign(tasks, {workers: found.workers, functions: found.functions, recorded: found.recorded});
  tasks.since = tasks.recorded.at(-1)?.[0] ?? null;
  if (found.now_ms) hearTime(found.now_ms);
  for (const [worker, name, program, outcome, attempt, began, ended, runs, failure, exception] of found.bars || []) {
    if (!tasks.bars.has(worker)) tasks.bars.set(worker, []);
    dropLastSeen(worker, began);
    tasks.bars.get(worker).push({worker, name, program, outcome, attempt, began, ended, runs, failure, exception});
  }
  for (const [worker, run] of Object.entries(tasks.running)) dropLastSeen(worker, run.began_ms);
  if (found.next !== undefined) tasks.next = found.next;
  for (const [worker, bars] of tasks.bars) {
    const old = bars.findIndex(bar => bar.ended > present() - KEPT_MS);
    if (old) bars.splice(0, old < 0 ? bars.length : old);
    if (!bars.length) tasks.bars.delete(worker);
  }
  if (found.failures) drawFailures(found.failures);
  drawRouter(found);
  drawFunctions();
  drawTimeline();
}

/**
 * A run that has outlasted the router's silence replaces the bar of its first part. So does any later run of the same
 * recording, in which the router reports every end: a run's start moves forward while its function is being loaded.
 */
function dropLastSeen(worker, began) {
  const last = tasks.bars.get(worker)?.at(-1);
  if (last?.outcome !== LAST_SEEN) return;
  const recordedTo = tasks.recorded.findLast(([from]) => from <= last.ended + ROUNDING_MS)?.[1] ?? last.ended;
  if (began <= recordedTo + ROUNDING_MS) tasks.bars.get(worker).pop();
}

function drawRouter({policy, programs = [], shares = {}, problem}) {
  $("router").hidden = !policy || Boolean(problem);
  $("router-policy").textContent = `policy ${policy}`;
  $("programs").hidden = !programs.length;
  $("programs").tBodies[0].replaceChildren(...programs.map(([name, ...numbers]) =>
    make("tr", {}, make("th", {scope: "row"}, make("bdi", {}, name)), ...numbers.map(number => make("td", {}, count(number))))));
  const parts = describeShares(shares).map(text => make("span", {}, text));
  $("shares").replaceChildren(parts.length ? "Share of the finished tasks:" : "", ...parts);
}

/** Each worker's share or, of many workers, the extremes. */
function describeShares(shares) {
  const names = Object.keys(shares).sort(inOrder.compare);
  if (names.length <= NAMED_WORKERS_MAX) return names.map(name => `${name} ${Math.round(100 * shares[name])} %`);
  names.sort((a, b) => shares[a] - shares[b]);
  const share = name => `${(100 * shares[name]).toFixed(1)} % (${name})`;
  return [`${names.length} workers, from ${share(names[0])} to ${share(names.at(-1))}`];
}

/** `module:name`, the name first; what a program has named itself is left whole. */
function functionName(text) {
  const [, module, name] = /^([\w.]+):([\w.<>]+)$/.exec(text) || [];
  return name ? [name, module === "__main__" ? "" : make("small", {}, ` ${module}`)] : [text || "(unknown)"];
}

// -- progress ---------------------------------------------------------------------------------------------------------
function drawFunctions() {
  const rows = tasks.functions.map(each => {
    const all = each.returned + each.failed + each.running + each.waiting;
    const part = (number, kind) => {
      const element = make("i", {class: kind});
      element.style.flexGrow = number / all;
      return element;
    };
    const sign = make("i", {class: "swatch"}), colour = `var(--c${tasks.colours.of(each.name)})`;
    sign.style.background = colour;
    const bar = make("div", {class: "progress", "aria-hidden": "true"}, part(each.returned, "done"), part(each.failed, "failed"),
      part(each.running, "running"), part(each.waiting, "waiting"));
    bar.style.setProperty("--colour", colour);
    const unit = each.chunked ? "chunk" : "task", facts = [`${counted(each.returned, unit)} done`];
    if (each.failed) facts.push(`${count(each.failed)} failed`);
    if (each.running) facts.push(`${count(each.running)} running`);
    if (each.waiting) facts.push(`${count(each.waiting)} waiting`);
    return make("tr", {}, make("th", {scope: "row"}, sign, ...functionName(each.name)), make("td", {}, bar),
      make("td", {}, facts.join(" · ")), make("td", {}, each.mean_ms === null ? "–" : duration(each.mean_ms)));
  });
  const since = clock(wallClock(tasks.since), 0);
  $("functions").hidden = !rows.length;
  $("functions-since").textContent = `Since ${since}`;
  $("functions").tBodies[0].replaceChildren(...rows);
  const example = !tasks.problem && !rows.length && state?.cluster ? state.commands.work : "";
  const stopped = state?.state === "stopped" ? "The cluster is stopped." : "";
  const note = stopped || tasks.problem || (rows.length ? "" : `No task has finished since ${since}.`);
  $("tasks-note").hidden = !note;
  if ($("tasks-note").dataset.shown === note + example) return;
  $("tasks-note").dataset.shown = note + example;
  $("tasks-note").replaceChildren(note, ...example ? [" Try: ", commandElement(example)] : []);
}

// -- failures ---------------------------------------------------------------------------------------------------------
const failureElement = id => $(`failure-${id}`);

/** Elements are kept and never moved, so an open traceback, a selection and the focus stay; an open one is not removed. */
function drawFailures(failures) {
  const list = $("failure-list"), current = new Set(failures.map(failure => `failure-${failure.id}`));
  for (const element of [...list.children]) if (!current.has(element.id) && !element.open) element.remove();
  for (const {id, function: name, exception, traceback, worker, at, count: times} of [...failures].sort((a, b) => a.id - b.id)) {
    if (!failureElement(id)) {
      list.prepend(make("details", {id: `failure-${id}`},
        make("summary", {}, make("b", {}, name || "(unknown)"), " ", make("span", {}, exception), " ", make("small")),
        make("pre", {}, traceback || "There is no traceback: the function did not raise an exception.")));
    }
    const facts = failureElement(id).querySelector("small"), key = `${at} ${times}`;
    if (facts.dataset.shown === key) continue;
    facts.dataset.shown = key;
    facts.textContent = `${times > 1 ? `${count(times)} times, last ` : ""}on ${worker} at ${clock(wallClock(at), 0)}`;
  }
  $("failures").hidden = !list.children.length;
}

function openFailure() {
  const element = failureElement(tasks.chosen?.failure);
  if (!element) return;
  element.open = true;
  element.firstChild.focus();
  element.scrollIntoView({block: "nearest"});
}

// -- the timeline -----------------------------------------------------------------------------------------------------
/** Slightly in the past, because runs that have just ended are not reported yet. */
const rightEdge = () => moment.at ?? tasks.held ?? present() - DELAY_MS;

/** All workers that are there, or were lately: n1.w2 before n1.w10. */
function timelineRows() {
  const names = new Set([...tasks.workers, ...tasks.bars.keys()]);
  return [...names].sort(inOrder.compare);
}

function timelineShape() {
  const rows = timelineRows(), {unit} = readTheme();
  const high = rowHeight(rows.length + (log.samples.at(-1)?.nodes.length || 0), 24, 72);
  const height = rows.length <= 12 ? high : unit * (rows.length <= 40 ? 15 : rows.length <= 80 ? 8 : 5), top = 22 * unit;
  const longest = Math.max(5, ...rows.map(name => name.length));
  const left = height >= 12 * unit ? Math.min(longest * 8 + 8, 110) * unit : 30 * unit;  // low rows: only the nodes
  return {rows, height, top, left, width: $("timeline").clientWidth, unit};
}

/** What a worker runs now, as a bar that has no end yet. */
function runningBar(worker) {
  const run = tasks.running[worker];
  if (!run) return [];
  const began = run.began_ms;
  return [{worker, name: run.function, program: run.program, outcome: null, attempt: run.attempt, began, ended: Math.max(began, present()), runs: 1}];
}

const barsOf = worker => [...tasks.bars.get(worker) || [], ...runningBar(worker)];

function drawTimeline() {
  if (openTab !== "cluster") return;
  const started = performance.now();
  const shape = timelineShape(), {rows, height, top, left, unit} = shape;
  const {context, width} = openCanvas($("timeline"), top + Math.max(1, rows.length) * height + 4);
  const right = rightEdge(), scale = (width - left) / tasks.span;
  const x = ms => left + (ms - right + tasks.span) * scale;
  const low = height < 12 * unit, nodeOf = worker => worker?.split(".")[0];
  const isNamed = i => !low || nodeOf(rows[i - 1]) !== nodeOf(rows[i]);
  context.fillStyle = theme.colours.line;
  rows.forEach((_, i) => isNamed(i) && context.fillRect(0, top + i * height + (low ? 0 : height - 1), width, 1));
  drawAxis(context, shape, x, right);
  rows.forEach((worker, i) => {
    const y = top + i * height;
    if (isNamed(i)) {
      write(context, Math.min(13 * unit, low ? Infinity : height * .8));
      context.fillStyle = theme.colours.soft;
      context.textAlign = "left";
      context.textBaseline = low ? "top" : "middle";
      context.fillText(low ? nodeOf(worker) : worker, 0, low ? y + 1 : y + height / 2, left - 2);
    }
    context.save();
    context.beginPath();
    context.rect(left, y, width - left, height);
    context.clip();
    const bars = barsOf(worker);
    let covered = Infinity;  // of runs that would be drawn over each other, only the last one and failures are
    for (let k = bars.length - 1; k >= 0 && bars[k].ended >= right - tasks.span; k--) {
      const bar = bars[k], begin = Math.round(x(bar.began));
      if (bar.began > right || begin >= covered && bar.outcome === RETURNED) continue;
      drawBar(context, bar, x, y + (low ? 1 : 2), height - (low ? 2 : 5), unit);
      covered = begin;
    }
    context.restore();
  });
  tasks.drawn = performance.now();
  tasks.pause = Math.max(FRAME_MS, 10 * (tasks.drawn - started));
  const sum = describeLoad();
  if (sum === drawTimeline.sum) return;  // what changes nothing costs no layout
  drawTimeline.sum = $("tasks-sum").textContent = sum;
  $("timeline").setAttribute("aria-label", `Task timeline. ${sum && `${sum}. `}Arrow keys go from task to task.`);
}

function describeLoad() {
  if (moment.at !== null) return `as it was at ${clock(wallClock(moment.at), 0)}`;
  if (tasks.problem || tasks.since === null || !state?.cluster) return "";
  const busy = `${Object.keys(tasks.running).length} of ${counted(tasks.workers.length, "worker")} busy`;
  return `${busy} · ${counted(state.queued, "task")} queued · ${counted(Math.round(state.tasks_per_s), "task")} done per second`;
}

/** The parts of a time of which there is no record: the router was not asked or did not answer, or it is too long ago. */
function gaps(from, to) {
  const found = [];
  for (const recording of tasks.recorded) {
    const goesOn = recording === tasks.recorded.at(-1) && !tasks.problem;
    const begins = Math.max(recording[0], present() - KEPT_MS), ends = goesOn ? Infinity : recording[1];
    if (ends <= begins) continue;
    found.push([from, Math.min(to, begins)]);
    from = Math.max(from, ends);
  }
  return [...found, [from, to]].filter(([begins, ends]) => begins < ends);
}

function drawAxis(context, {rows, height, top, left, unit}, x, right) {
  const bottom = top + rows.length * height;
  const step = [1000, 2000, 5000, 10000, 30000, 60000].find(each => tasks.span / each <= ($("timeline").clientWidth > 600 * unit ? 8 : 4)) || 60000;
  write(context, 11.5 * unit);
  context.textBaseline = "top";
  context.textAlign = "center";
  const offset = wallClock(0);
  for (let at = Math.ceil((right - tasks.span + offset) / step) * step - offset; at <= right; at += step) {
    if (x(at) < left + 24 * unit) continue;
    context.fillStyle = theme.colours.line;
    context.fillRect(Math.round(x(at)), top - 4, 1, bottom - top + 4);
    context.fillStyle = theme.colours.soft;
    const time = clock(at + offset, 0);
    if (x(at) + context.measureText(time).width / 2 <= $("timeline").clientWidth) context.fillText(time, x(at), 3 * unit);
  }
  for (const gap of gaps(right - tasks.span, right)) {
    const [begin, edge] = gap.map(x);
    hatch(context, begin, top, edge - begin, bottom - top, theme.colours.line, 8 * unit);
    const text = "not recorded";
    context.textBaseline = "middle";
    if (edge - begin > 130 * unit) {
      const [middle, centre] = [(begin + edge) / 2, (top + bottom) / 2], half = context.measureText(text).width / 2 + 6;
      context.fillStyle = theme.colours.panel;
      context.fillRect(middle - half, centre - 9 * unit, 2 * half, 18 * unit);
      context.fillStyle = theme.colours.soft;
      context.fillText(text, middle, centre);
    }
  }
}

function hatch(context, left, top, width, height, colour, step) {
  context.save();
  context.beginPath();
  context.rect(left, top, width, height);
  context.clip();
  context.strokeStyle = colour;
  context.lineWidth = 1;
  context.beginPath();
  const first = left - left % step - height;
  for (let x = first; x < left + width; x += step) {
    context.moveTo(x, top + height);
    context.lineTo(x + height, top);
  }
  context.stroke();
  context.restore();
}

/** Failed: a line below, and a cross where it ended; killed: the same, and torn off; run again: its number. */
function drawBar(context, bar, x, y, height, unit) {
  const left = x(bar.began), width = Math.max(1.5, x(bar.ended) - left - (bar.outcome === null ? 0 : .5));
  const failed = ![null, RETURNED, BY_ITSELF, LAST_SEEN].includes(bar.outcome);
  if (bar.outcome === BY_ITSELF) {
    hatch(context, left, y, width, height, theme.colours[tasks.colours.of(bar.name || "")], 4 * unit);
  } else {
    context.fillStyle = theme.colours[tasks.colours.of(bar.name || "")];
    context.fillRect(left, y, width, height);
  }
  context.textBaseline = "middle";
  if (bar.attempt > 1 && width > 12 * unit && height > 9 * unit) {
    write(context, 11 * unit, 700);
    context.textAlign = "left";
    context.fillStyle = theme.colours["on-bar"];
    context.fillText(`↻${bar.attempt}`, left + 3 * unit, y + height / 2 + 1);
  }
  if (failed) {
    const end = left + width, arm = Math.min(4 * unit, height / 3);
    context.fillStyle = theme.colours.fault;
    context.fillRect(left, y + height - 3 * unit, width, 3 * unit);
    context.strokeStyle = theme.colours.fault;
    context.lineWidth = 2.2 * unit;
    context.beginPath();
    if (KILLED.test(bar.outcome)) {
      context.moveTo(end, y);
      context.lineTo(end, y + height);
    }
    const middle = Math.max(end - arm - 3 * unit, left), centre = y + height / 2 - unit;
    if (width > 3 * arm) {
      context.fillStyle = theme.colours.panel;
      context.fillRect(middle - arm - 2, centre - arm - 2, 2 * arm + 4, 2 * arm + 4);
      context.moveTo(middle - arm, centre - arm);
      context.lineTo(middle + arm, centre + arm);
      context.moveTo(middle - arm, centre + arm);
      context.lineTo(middle + arm, centre - arm);
    }
    context.stroke();
  }
  if (isChosenBar(bar)) {
    context.strokeStyle = theme.colours.text;
    context.lineWidth = 2;
    context.strokeRect(left - 1, y, width + 2, height);
  }
}

const isChosenBar = bar => tasks.chosen && tasks.chosen.worker === bar.worker && Math.abs(tasks.chosen.began - bar.began) < .01;

function describeBar(bar) {
  const took = bar.ended - bar.began, several = bar.runs > 1 ? `${count(bar.runs)} runs in ` : "";
  const outcome = bar.outcome === null ? `has been running for ${duration(took)}` : `${bar.outcome} · ${several}${duration(took)}`;
  const name = bar.name || "(unknown)";
  return [name, outcome, bar.exception, bar.attempt > 1 ? `run ${bar.attempt} of this task` : "", bar.program ? `from ${bar.program}` : "",
    `${bar.worker}, at ${clock(wallClock(bar.began))}`, failureElement(bar.failure) ? "Click or press Enter for the traceback" : ""];
}

// -- pointing at a bar ------------------------------------------------------------------------------------------------
function barAt(offsetX, offsetY) {
  const {rows, height, top, left, width} = timelineShape();
  const worker = rows[Math.floor((offsetY - top) / height)];
  if (!worker || offsetX < left) return null;
  const at = ms => rightEdge() - tasks.span + ms * tasks.span / (width - left);
  const [near, far] = [at(offsetX - left - 3), at(offsetX - left + 3)], exact = at(offsetX - left);
  const found = barsOf(worker).filter(bar => bar.ended >= near && bar.began <= far);
  const distance = bar => Math.max(0, bar.began - exact, exact - bar.ended);
  return found.sort((a, b) => distance(a) - distance(b))[0] || null;
}

function pointAt(event) {
  if (event.pointerType === "mouse") tasks.held ??= present() - DELAY_MS;
  const bar = barAt(event.offsetX, event.offsetY);
  tasks.chosen = bar;
  showTip(bar && describeBar(bar), event.clientX, event.clientY);
  drawTimeline();
}

function letGo() {
  Object.assign(tasks, {held: null, chosen: null});
  showTip(null);
  drawTimeline();
}

/** Arrows go from task to task, and from worker to worker. */
function walk(event) {
  const steps = {ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity}, {rows} = timelineShape();
  if (event.key === "Escape") return letGo();
  if (event.key === "Enter") {
    event.preventDefault();  // or the key would go on to the opened traceback, and close it
    return openFailure();
  }
  if (!(event.key in steps) && !["ArrowUp", "ArrowDown"].includes(event.key)) return undefined;
  const visible = worker => barsOf(worker).filter(bar => bar.ended >= rightEdge() - tasks.span && bar.began <= rightEdge());
  if (!rows.some(worker => visible(worker).length)) return undefined;
  event.preventDefault();
  tasks.held ??= present() - DELAY_MS;
  let row = tasks.chosen ? rows.indexOf(tasks.chosen.worker) : rows.findIndex(worker => visible(worker).length);
  if (event.key in steps || !tasks.chosen) {
    const bars = visible(rows[row] || "");
    const place = tasks.chosen ? bars.findIndex(isChosenBar) + (steps[event.key] || 0) : bars.length - 1;
    tasks.chosen = bars[clamp(place, 0, bars.length - 1)] || null;
  } else {
    const step = event.key === "ArrowUp" ? -1 : 1;
    do row += step; while (rows[row] && !visible(rows[row]).length);
    const middle = (tasks.chosen.began + tasks.chosen.ended) / 2, distance = bar => Math.abs((bar.began + bar.ended) / 2 - middle);
    if (rows[row]) tasks.chosen = visible(rows[row]).sort((a, b) => distance(a) - distance(b))[0];
  }
  drawTimeline();
  if (!tasks.chosen) return undefined;
  const {top, height, left, width} = timelineShape(), box = $("timeline").getBoundingClientRect();
  const x = left + (tasks.chosen.began - rightEdge() + tasks.span) * (width - left) / tasks.span;
  showTip(describeBar(tasks.chosen), box.left + clamp(x, left, width), box.top + top + (rows.indexOf(tasks.chosen.worker) + .5) * height);
  return undefined;
}

function chooseSpan(span) {
  tasks.span = span;
  for (const button of $("spans").querySelectorAll("button")) button.setAttribute("aria-pressed", Number(button.value) === span);
  drawTimeline();
}

function startTasks() {
  for (const [span, label] of [[10000, "10 s"], [30000, "30 s"], [120000, "2 min"], [300000, "5 min"]]) {
    const button = make("button", {type: "button", value: span}, label);
    button.addEventListener("click", () => chooseSpan(span));
    $("spans").append(button);
  }
  chooseSpan(tasks.span);
  const canvas = $("timeline");
  canvas.addEventListener("pointermove", pointAt);
  canvas.addEventListener("pointerdown", pointAt);
  canvas.addEventListener("click", event => {
    pointAt(event);  // a finger has left the canvas by now
    openFailure();
  });
  canvas.addEventListener("pointerleave", letGo);
  canvas.addEventListener("blur", letGo);
  canvas.addEventListener("keydown", walk);
  const animate = () => {
    const still = moment.at !== null || tasks.held !== null || calm.matches || !state?.cluster;
    if (!still && performance.now() - tasks.drawn > tasks.pause) drawTimeline();
    requestAnimationFrame(animate);
  };
  requestAnimationFrame(animate);
  repeat(() => `tasks?after=${tasks.next}`, () => TASKS_MS, takeTasks);
}
