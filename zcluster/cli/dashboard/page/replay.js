// The last minutes again: one event after the other, forwards and back. Ring, tasks and logs show how things were then.

const PLAY_MS = 900;
const replay = {steps: [], at: -1, step: null, playing: null};

const sameEvent = (a, b) => a.monotonic_ns === b.monotonic_ns && a.time_ms === b.time_ms && a.event === b.event && a.who === b.who;

/** Begin with that event, or with the last one. */
async function openReplay(event = null) {
  try {
    const answer = await ask("replay");
    const found = await answer.json();
    replay.steps = found.steps || [];
  } catch (error) {
    replay.steps = [];
  }
  if (openTab !== "cluster") return;
  const place = event ? replay.steps.findIndex(step => sameEvent(step, event)) : replay.steps.length - 1;
  if (!replay.steps.length) report("There are no events to replay yet.");
  else goTo(place < 0 ? replay.steps.length - 1 : place);
}

function goTo(at) {
  replay.at = clamp(at, 0, replay.steps.length - 1);
  const step = replay.step = replay.steps[replay.at];
  moment.at = step.monotonic_ns ? Number(BigInt(step.monotonic_ns) / 1000n) / 1000 + .001 : step.time_ms - wallClock(0);
  const before = replay.steps[replay.at - 1];
  const since = before?.monotonic_ns && step.monotonic_ns ? Number((stamp(step) - stamp(before)) / 1000n) / 1000 : 0;
  const slider = $("replay-slider");
  slider.max = replay.steps.length - 1;
  slider.value = replay.at;
  slider.setAttribute("aria-valuetext", `${clock(step.time_ms)} ${step.who} ${step.text}`);
  $("replay-time").textContent = `${clock(step.time_ms)} · ${replay.at + 1} of ${replay.steps.length}`;
  tellStory(step, since);
  drawReplay();
  wave(step.who);
}

function leaveReplay() {
  play(false);
  Object.assign(replay, {step: null, at: -1});
  moment.at = null;
  $("story").replaceChildren();
  drawReplay();
}

function drawReplay() {
  const on = replay.step !== null, focused = document.activeElement;
  document.body.classList.toggle("replaying", on);
  $("replay-open").hidden = on;
  $("replay-bar").hidden = !on;
  if (on) {
    $("replay-back").disabled = replay.at === 0;
    $("replay-on").disabled = replay.at === replay.steps.length - 1;
    if (focused.disabled) $("replay-slider").focus();
  }
  drawButtons();
  drawRing();
  markEvent();
  drawTimeline();
  drawLog();
  tellLog(shownSample());
}

function play(on) {
  clearInterval(replay.playing);
  replay.playing = null;
  if (on) {
    if (replay.at === replay.steps.length - 1) goTo(0);
    replay.playing = setInterval(() => {
      if (replay.at === replay.steps.length - 1) play(false);
      else goTo(replay.at + 1);
    }, PLAY_MS);
  }
  $("replay-play").textContent = on ? "Pause" : "Play";
}

function step(by) {
  play(false);
  goTo(replay.at + by);
}

function startReplay() {
  $("replay-open").addEventListener("click", async () => {
    await openReplay();
    if (replay.step) $("replay-slider").focus();
  });
  $("replay-back").addEventListener("click", () => step(-1));
  $("replay-on").addEventListener("click", () => step(1));
  $("replay-play").addEventListener("click", () => play(replay.playing === null));
  $("replay-leave").addEventListener("click", () => {
    leaveReplay();
    $("replay-open").focus();
  });
  $("replay-slider").addEventListener("input", event => step(Number(event.target.value) - replay.at));
  addEventListener("keydown", steerReplay);
}

/** The keys of a replay work wherever the focus is, unless that element has used them. */
function steerReplay(event) {
  if (!replay.step || event.defaultPrevented || event.altKey || event.ctrlKey || event.metaKey) return;
  const by = {ArrowLeft: -1, ArrowRight: 1}[event.key];
  if (by) step(by);
  else if (event.key === "Escape" && $("replay-bar").contains(event.target)) $("replay-leave").click();
  else if (event.key === "Escape") leaveReplay();
  else return;
  event.preventDefault();
}

// -- what happened, as a list: to choose one is to go back to it ------------------------------------------------------
const FAULTS = new Set(["killed", "signalled", "paused", "partition", "drop", "slow", "flaky", "power_cut", "chaos_fault", "diverged"]);
const list = {events: [], active: null};

function drawEvents(events) {
  const key = events.length ? [events[0].time_ms, events.at(-1).monotonic_ns, events.length].join() : "";
  if (key === list.key) return;
  Object.assign(list, {key, events: events.toReversed()});
  $("events").replaceChildren(...list.events.map((event, i) => {
    const item = make("li", {id: `event-${i}`, role: "option", "aria-selected": "false",
      class: event.event === "leader" ? "leader" : FAULTS.has(event.event) ? "fault" : ""},
      make("time", {}, clock(event.time_ms)), make("b", {}, event.who), make("span", {}, event.text));
    item.addEventListener("click", () => openReplay(event));
    return item;
  }));
  markEvent();
}

/** The event whose moment is shown. */
function markEvent() {
  const chosen = replay.step ? list.events.findIndex(event => sameEvent(event, replay.step)) : -1;
  [...$("events").children].forEach((item, i) => item.setAttribute("aria-selected", i === chosen));
  const item = $("events").children[chosen];
  if (item) {
    $("events").setAttribute("aria-activedescendant", item.id);
    const [box, place] = [$("events").getBoundingClientRect(), item.getBoundingClientRect()];
    if (place.top < box.top) $("events").scrollTop -= box.top - place.top;
    if (place.bottom > box.bottom) $("events").scrollTop += place.bottom - box.bottom;
  } else {
    $("events").removeAttribute("aria-activedescendant");
  }
}

/** The list shows the newest event first: down is back in time. */
function walkEvents(event) {
  const by = {ArrowDown: -1, ArrowUp: 1}[event.key];
  if (by && replay.step) step(by);
  else if (by || event.key === "Enter") openReplay();
  else return;
  event.preventDefault();
}

function startEvents() {
  $("events").addEventListener("keydown", walkEvents);
}
