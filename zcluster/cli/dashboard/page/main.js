// The head, the charts, the nodes' table; and all of it again and again.

const POLL_MS = 500, MINUTE_MS = 60000;
const STATES = {healthy: "Healthy", degraded: "Degraded", no_quorum: "No quorum", stopped: "Stopped"};

function drawHead() {
  const {cluster, problems, fix = []} = state, stopped = state.state === "stopped";
  $("all").className = !cluster ? "bad" : stopped ? "off" : state.state === "healthy" ? "" : "bad";
  $("state").textContent = cluster ? STATES[state.state] : "No status";
  const open = cluster && problems.length ? counted(problems.length, "open problem") : "";
  if ($("open").textContent !== open) $("open").textContent = open;  // a screen reader announces each assignment
  $("facts").textContent = "";
  if (cluster) {
    $("cluster").textContent = cluster;
    document.title = `${linked.label ? `${linked.label} · ` : ""}${cluster}: ${STATES[state.state]}${open && `, ${open}`}`;
    const leads = state.leader ? `${state.leader_word} ${state.leader}` : `no ${state.leader_word}`;
    if (!stopped) $("facts").textContent = `${leads} · ${state.term} · ${state.engine} · durability ${state.durability}`;
    if (!stopped && state.archive) $("facts").textContent += ` · archive ${state.archive}`;
  }
  const isCut = state.events.findLast(each => ["power_cut", "started"].includes(each.event))?.event === "power_cut";
  const stop = isCut ? "The power was cut; what was not synced is lost" : "The cluster is stopped; its data is kept";
  const text = [...stopped ? [stop] : [], ...problems].join(".\n");
  $("advice").className = problems.length ? "warns" : "";
  $("problems").textContent = text ? text + "." : "All nodes are up and connected.";
  const isList = problems.length > 1 || fix.length > 1;
  const key = JSON.stringify([fix, isList]);
  if (key === drawHead.last) return;  // who is about to click, or has the focus there, is not disturbed
  drawHead.last = key;
  $("fixes").replaceChildren(...fix.flatMap(each => [isList ? "\nFix: " : " Fix: ", ...fixElements(each)]));
}

/** The parts of a fix are prose and commands by turns. */
function fixElements({parts, verb, selector: about}) {
  return parts.map((text, i) => i % 2 ? commandElement(text, verb && state.faults && (() => act(verb, text, about))) : text);
}

function drawChart(id, samples, field, unit) {
  const top = nice(Math.max(...samples.map(sample => sample[field] || 0)));
  const end = samples.length ? samples.at(-1).ends_ms : 0;
  const x = ms => Math.max(0, 600 * (1 - (end - ms) / MINUTE_MS));
  let path = "";
  const gaps = [];
  samples.slice(1).forEach((sample, i) => {
    const [left, right] = [x(samples[i].ends_ms), x(sample.ends_ms)];
    if (sample.ms === null) gaps.push(make("rect", {x: left, y: 0, width: right - left + 1, height: 64}));
    else if (sample[field]) path += `M${left} 64V${64 - 62 * sample[field] / top}H${right + .3}V64Z`;
  });
  $(id + "-chart").replaceChildren(make("path", {d: path}), ...gaps);
  $(id + "-top").textContent = `up to ${count(top)}${unit}`;
}

function drawNumbers() {
  const last = state.pulse.at(-1) || {ms: null, writes_per_s: null};
  const value = (number, unit) => number === null ? ["no answer"] : [number, make("small", {}, ` ${unit}`)];
  const writes = last.writes_per_s;
  $("writes").replaceChildren(...value(last.ms === null ? null : writes === null ? "–" : count(Math.round(writes)), "per second"));
  $("answer").replaceChildren(...value(last.ms === null ? null : last.ms.toFixed(1), "ms"));
  drawChart("writes", state.pulse, "writes_per_s", "/s");
  drawChart("answer", state.pulse, "ms_max", " ms");
}

function drawNodes() {
  $("nodes").hidden = !state.cluster;
  if (!state.cluster) return;
  const rows = state.nodes.map(node => make("tr", {class: node.condition}, make("th", {scope: "row"}, node.name),
    make("td", {}, node.role), make("td", {}, node.cpu_percent === null ? "–" : `${Math.round(node.cpu_percent)}%`),
    make("td", {}, size(node.memory_bytes)), make("td", {}, size(node.disk_bytes)),
    make("td", {}, node.lag === null ? "–" : count(node.lag))));
  $("nodes").tBodies[0].replaceChildren(...rows);
}

/** Without an answer from the store, its last figures are faded and offer no action. A stopped cluster shows none. */
function drawUnanswered() {
  const silent = !state.job_queues, stopped = silent && state.state === "stopped";
  $("application-panel").classList.toggle("unanswered", silent);
  $("application-panel").classList.toggle("stopped", stopped);
  const note = stopped ? "The cluster is stopped." : silent ? "The store does not answer. What is faded is from its last answer." : "";
  $("unanswered").hidden = !note;
  if ($("unanswered").textContent !== note) $("unanswered").textContent = note;
}

function draw() {
  drawHead();
  drawLinkedJob();
  if (openTab === "cluster") {
    drawRing();
    drawNumbers();
    drawNodes();
    drawEvents(state.events);
    drawButtons();
  } else {
    drawUnanswered();
    $("no-application").hidden = !state.cluster || !state.job_queues || hasApplication();
    drawApps();
    drawJobs();
    drawStreams();
    drawActors();
  }
}

function useState(found) {
  state = found;
  document.body.classList.remove("lost");
  $("read-only").hidden = !state.read_only;
  $("faults").hidden = !state.faults;
  if (openTab === null) followAddress();
  else draw();
  follow(state.events);
}

function loseState(problem) {
  document.body.classList.add("lost");
  $("all").className = "bad";
  $("state").textContent = "Not connected";
  $("open").textContent = $("facts").textContent = "";
  document.title = "Not connected";
  $("problems").textContent = problem;
  $("fixes").replaceChildren();
  drawHead.last = null;
}

startTabs();
startJobs();
startBacklogs();
startRing();
startControls();
startReplay();
startEvents();
startTasks();
startLog();
repeat(() => "state", () => POLL_MS, useState, loseState);
