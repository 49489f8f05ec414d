// The end of each node's log, one cell an entry, a colour a term: how entries spread, are cut off, and become a checkpoint.

const LOG_MS = 200, SAMPLES_KEPT = 1500, GHOST_MS = 2500, STORY_KEPT_MS = 30000, GAP_MS = 3000, INSET_CELLS = 12;
const log = {samples: [], edge: null, colours: new Colours(), ghosts: [], lost: new Map(), drawn: 0, problem: null, told: 0};

function takeLog(found) {
  log.problem = found.problem || null;
  found = {at_ms: present(), terms: {}, nodes: log.samples.at(-1)?.nodes.map(({name}) => ({name, log: null})) || [], ...found};
  if (!log.problem) hearTime(found.at_ms);
  const before = log.samples.at(-1);
  for (const term of Object.keys(found.terms).sort((a, b) => a - b)) log.colours.of(term);
  for (const node of found.nodes) {
    const last = before?.nodes.find(each => each.name === node.name);
    if (node.log === null && last?.log) Object.assign(node, {log: last.log, silent: true});
    else if (node.log && last?.log) noteCutOff(node, last.log);
    if (node.silent) for (const [, , term] of node.log.runs) found.terms[term] = before.terms[term];
  }
  if (state?.engine === "raft") found.nodes.forEach(node => noteLost(node, found.nodes));
  if (before?.at_ms !== found.at_ms) log.samples.push(found);
  if (log.samples.length > SAMPLES_KEPT) log.samples.shift();
  drawLog();
  if (performance.now() - log.told > 2000) tellLog(shownSample());
}

function termAt(runs, index) {
  const run = runs.find(([first, last]) => first <= index && index <= last);
  return run ? run[2] : null;
}

/** Entries of a node in whose place others have committed another term's: it will have to cut them off. */
function noteLost(node, nodes) {
  if (!node.log || node.silent) return;
  const {committed, last, runs} = node.log, lost = [];
  for (let index = Math.max(committed + 1, runs[0]?.[0] ?? 0); index <= last; index++) {
    const term = termAt(runs, index);
    const replaced = each => each.log && each.log.committed >= index && (termAt(each.log.runs, index) ?? term) !== term;
    if (term !== null && nodes.some(replaced)) lost.push([index, term]);
  }
  const known = log.lost.get(node.name) || [];  // the others' ends move on, and show it no longer
  if (lost.length > known.length) log.lost.set(node.name, lost);
  node.log.lost = log.lost.get(node.name) || [];
}

/** Entries that were there, and now are not or are another term's: they fall out of the log. With Paxos nothing does:
    a new proposer proposes again what it finds, or another value where nothing was chosen. */
function noteCutOff(node, before) {
  const first = Math.max(before.committed + 1, node.log.first, node.log.runs[0]?.[0] ?? 0);
  const lost = log.lost.get(node.name) || [], isCut = lost.length && termAt(node.log.runs, lost[0][0]) !== lost[0][1];
  const gone = isCut ? lost : [];
  for (let index = first; index <= before.last && !isCut; index++) {
    const term = termAt(before.runs, index);
    if (term !== null && term !== termAt(node.log.runs, index)) gone.push([index, term]);
  }
  if (!gone.length) return;
  log.lost.delete(node.name);
  const [one, last] = [gone[0][0], gone.at(-1)[0]], several = one !== last;
  const which = `${node.name}: ${several ? `entries ${count(one)} to ${count(last)} were` : `entry ${count(one)} was`}`;
  if (state?.engine === "paxos") {
    tellLogStory(`${which} proposed again, under a higher ballot.`);
  } else {
    log.ghosts.push({name: node.name, gone, at: performance.now()});
    tellLogStory(`${which} truncated without being committed.`);
  }
}

function tellLogStory(text) {
  $("log-story").textContent = text;
  clearTimeout(log.story);
  log.story = setTimeout(() => { $("log-story").textContent = ""; }, STORY_KEPT_MS);
}

/** The sample that is shown: the newest one, or what was so at the moment of the replay. */
function shownSample() {
  if (moment.at === null) return log.samples.at(-1);
  return log.samples.findLast(sample => sample.at_ms <= moment.at && moment.at - sample.at_ms < GAP_MS) || null;
}

function logShape(nodes) {
  const height = rowHeight(nodes.length + Math.min(12, timelineRows().length), 38, 56);
  return {height, cell: Math.min(height - 22 * theme.unit, 20 * theme.unit)};
}

/** Where entries are drawn. The newest ones share the numbers at the top. A log that ends before them gets an inset at
    the left, outside those numbers, and its row names its own range. `row(node)`: {x, first, last, left, right}. */
function logLayout(nodes, width) {
  const {unit} = theme, {height, cell} = logShape(nodes), names = 34 * unit;
  const firstFrom = left => Math.max(1, Math.floor(log.edge - (width - left) / cell));
  const endsBefore = (node, first) => node.log && first > 1 && node.log.last < first + 2;
  const split = nodes.some(node => endsBefore(node, firstFrom(names))) ||
    log.ghosts.some(({gone}) => moment.at === null && gone.at(-1)[0] < firstFrom(names));
  const cells = Math.min(INSET_CELLS, Math.floor(.4 * (width - names) / cell)), insetRight = names + cells * cell;
  const left = split ? insetRight + 12 * unit : names;
  const shared = {x: index => width - (log.edge - index + 1) * cell, first: firstFrom(left), last: Math.ceil(log.edge), left, right: width};
  const inset = last => {
    const first = Math.max(1, last - cells + 1);
    return {x: index => names + (index - first) * cell, first, last, left: names, right: insetRight};
  };
  const row = node => split && endsBefore(node, shared.first) ? inset(node.log.last) : shared;
  return {height, cell, top: 20 * unit, names, split, shared, inset, row};
}

function drawLog() {
  if (openTab !== "cluster") return;
  const sample = shownSample(), {unit, colours} = readTheme(), nodes = sample?.nodes || [];
  const {context, width} = openCanvas($("log"), 20 * unit + Math.max(1, nodes.length) * logShape(nodes).height);
  const missing = moment.at === null ? "No node has reported its log yet." : "The logs were not recorded then.";
  $("log-note").textContent = log.problem || (nodes.length ? "" : missing);
  $("log-note").hidden = !$("log-note").textContent;
  if (!nodes.length) return;
  const newest = Math.max(...nodes.map(node => node.log?.last || 0)), target = newest + 3;
  const far = log.edge === null || moment.at !== null || calm.matches || Math.abs(target - log.edge) > 400;
  log.edge = far ? target : Math.max(log.edge + (target - log.edge) * .2, target - 1.5);  // the newest ones stay in sight
  log.ghosts = log.ghosts.filter(ghost => performance.now() - ghost.at < GHOST_MS);
  const layout = logLayout(nodes, width), {height, cell, top, shared} = layout;
  drawIndexes(context, layout, nodes.length);
  nodes.forEach((node, i) => {
    const y = top + i * height, range = layout.row(node);
    if (node.log) drawEntries(context, node, {...range, cell, y, unit});
    context.textAlign = "left";
    context.textBaseline = "middle";
    write(context, 13 * unit, 600);
    context.fillStyle = node.log && !node.silent ? colours.text : colours.soft;
    context.fillText(node.name, 0, y + cell / 2, layout.names - 2 * unit);
    write(context, 12 * unit);
    context.fillStyle = colours.soft;
    const notes = !node.log ? ["no answer"]
      : range === shared ? [] : [range.last ? `◀ ends at ${count(range.last)},` : "empty,", `${count(newest - range.last)} behind`];
    const room = width - shared.left, lines = context.measureText(notes.join(" ")).width > room ? notes : [notes.join(" ")];
    lines.forEach((line, k) => context.fillText(line, shared.left, y + cell / 2 + 14 * unit * k, room));
    if (node.silent) labelSilent(context, layout.names, y + cell / 2);
  });
  if (moment.at === null) drawGhosts(context, nodes, layout);
  log.drawn = performance.now();
}

/** The cells of a node that does not answer are those of its last answer. */
function labelSilent(context, x, y) {
  const text = "no answer; as last seen", {unit, colours} = theme;
  context.fillStyle = colours.panel;
  context.fillRect(x, y - 12 * unit, context.measureText(text).width + 8 * unit, 22 * unit);
  context.fillStyle = colours.fault;
  context.fillText(text, x, y);
}

/** The numbers above the shared range, where they fit whole; and the break between it and the inset. */
function drawIndexes(context, {cell, top, height, names, split, shared}, rows) {
  const {unit, colours} = theme;
  write(context, 11.5 * unit);
  context.textAlign = "center";
  context.textBaseline = "top";
  context.fillStyle = colours.soft;
  const half = context.measureText(count(shared.last)).width / 2, step = 10 * cell + 2 * half < shared.right - shared.left ? 10 : 5;
  for (let index = Math.ceil(shared.first / step) * step; index <= shared.last; index += step) {
    const middle = shared.x(index) + cell / 2;
    if (middle - half >= shared.left && middle + half <= shared.right) context.fillText(count(index), middle, 3 * unit);
  }
  if (!split) return;
  context.textAlign = "left";
  context.fillText("older entries", names, 3 * unit, shared.left - names - 12 * unit);
  for (const offset of [8, 5]) context.fillRect(shared.left - offset * unit, 0, unit, top + rows * height);
}

/** Full: committed; pale: on disk; hollow: not yet. Below: how far it is applied, and how far it is on disk. */
function drawEntries(context, node, {x, first, last, left, right, cell, y, unit}) {
  context.save();
  context.beginPath();
  context.rect(left, y - 4 * unit, right - left, cell + 20 * unit);
  context.clip();
  const {runs, committed, durable, applied, checkpoint} = node.log, {colours} = theme, gap = 2 * unit;
  const strength = node.silent ? .4 : 1;
  for (const [from, to, term] of runs) {
    const colour = colours[log.colours.of(String(term))];
    for (let index = Math.max(from, first); index <= Math.min(to, last); index++) {
      context.globalAlpha = strength * (index <= committed ? 1 : index <= durable ? .4 : 1);
      context.fillStyle = context.strokeStyle = colour;
      if (index <= durable || index <= committed) {
        context.fillRect(x(index), y, cell - gap, cell - gap);
      } else {
        context.lineWidth = 1.5 * unit;
        context.strokeRect(x(index) + unit, y + unit, cell - gap - 2 * unit, cell - gap - 2 * unit);
      }
    }
  }
  context.globalAlpha = strength;
  for (const [index] of node.log.lost || []) strike(context, x(index), y, cell);
  const edge = x(checkpoint + 1) - gap / 2;
  if (checkpoint >= first && edge > left) {
    context.fillStyle = colours.text;
    context.fillRect(edge - unit, y - 3 * unit, 2 * unit, cell + 5 * unit);
    write(context, 11 * unit);
    context.textAlign = "left";
    context.textBaseline = "top";
    const wide = context.measureText("checkpoint").width;
    const place = [edge - 16 * unit - wide, edge + 4 * unit].find(start => start >= left && start + wide <= right);
    if (place !== undefined) context.fillText("checkpoint", place, y + cell + 3 * unit);
  }
  const line = y + cell + unit;
  context.fillStyle = colours.soft;  // on disk: a line up to there
  context.fillRect(x(first), line, x(Math.min(durable, last) + 1) - gap - x(first), 2 * unit);
  const mark = x(applied + 1) - gap - (cell - gap) / 2;  // applied: an arrow below the last one
  context.fillStyle = colours.text;
  context.beginPath();
  context.moveTo(mark, line + 3 * unit);
  context.lineTo(mark - 5 * unit, line + 11 * unit);
  context.lineTo(mark + 5 * unit, line + 11 * unit);
  context.fill();
  context.restore();
}

function strike(context, x, y, cell) {
  context.strokeStyle = theme.colours.fault;
  context.lineWidth = 2 * theme.unit;
  context.beginPath();
  context.moveTo(x, y + cell - 2);
  context.lineTo(x + cell - 2, y);
  context.stroke();
}

/** Entries that were cut off fall from their places; from the inset, if those are out of sight. */
function drawGhosts(context, nodes, {cell, top, height, shared, inset}) {
  for (const {name, gone, at} of log.ghosts) {
    const age = (performance.now() - at) / GHOST_MS, row = nodes.findIndex(node => node.name === name);
    if (row < 0) continue;
    const {x, first} = gone.at(-1)[0] < shared.first ? inset(gone.at(-1)[0]) : shared;
    const y = top + row * height + (calm.matches ? 0 : age * height * .6);
    context.globalAlpha = Math.max(0, 1 - age);
    for (const [index, term] of gone.filter(([each]) => each >= first)) {
      context.fillStyle = theme.colours[log.colours.of(String(term))];
      context.fillRect(x(index), y, cell - 2, cell - 2);
      strike(context, x(index), y, cell);
    }
    context.globalAlpha = 1;
  }
}

/** The same as a table, for those who do not see the cells; and which colour is which term. */
function tellLog(shownLogs) {
  const sample = shownLogs || {nodes: [], terms: {}};
  log.told = performance.now();
  $("log-table").tBodies[0].replaceChildren(...sample.nodes.map(node => make("tr", {}, make("th", {scope: "row"}, node.name),
    ...["last", "durable", "committed", "applied", "checkpoint"].map(name => make("td", {}, node.log && !node.silent ? count(node.log[name]) : "no answer")))));
  const recent = Object.entries(sample.terms).sort((a, b) => a[0] - b[0]).slice(-6);
  const key = JSON.stringify(recent);
  if (key === tellLog.last) return;
  tellLog.last = key;
  $("terms").replaceChildren(...recent.map(([term, text]) => {
    const sign = make("i", {class: "swatch"});
    sign.style.background = `var(--c${log.colours.of(term)})`;
    return make("span", {}, sign, text);
  }));
}

function pointAtEntry(event) {
  const sample = shownSample(), {top, height, cell, row} = logLayout(sample?.nodes || [], $("log").clientWidth);
  const node = sample?.nodes[Math.floor((event.offsetY - top) / height)];
  if (!node?.log) return showTip(null);
  const {x, first, left, right} = row(node), index = first + Math.floor((event.offsetX - x(first)) / cell);
  const term = left <= event.offsetX && event.offsetX < right ? termAt(node.log.runs, index) : null;
  if (term === null) return showTip(null);
  const {committed, durable, applied} = node.log;
  const so = index <= applied ? "committed and applied" : index <= committed ? "committed" : index <= durable ? "on disk here, not committed" : "not on disk yet";
  return showTip([`Entry ${count(index)}`, `${sample.terms[term]} · ${so}`, `on ${node.name}${node.silent ? ", when it last answered" : ""}`], event.clientX, event.clientY);
}

function startLog() {
  $("log").addEventListener("pointermove", pointAtEntry);
  $("log").addEventListener("pointerleave", () => showTip(null));
  const animate = () => {
    const target = Math.max(...(log.samples.at(-1)?.nodes || []).map(node => node.log?.last || 0)) + 3;
    const moves = log.ghosts.length || Math.abs(target - log.edge) > .05;
    if (moment.at === null && !calm.matches && moves && performance.now() - log.drawn > 30) drawLog();
    requestAnimationFrame(animate);
  };
  requestAnimationFrame(animate);
  repeat(() => openTab === "cluster" ? "log" : null, () => LOG_MS, takeLog);
}
