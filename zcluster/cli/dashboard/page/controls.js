// Buttons that do what commands do, and show them; commands that can be copied.

const whole = n => !["down", "paused"].includes(n.condition);
// verb, label, whether it makes sense for a node, what it does
const BUTTONS = [
  ["kill", "Kill", n => n.condition !== "down"], ["start", "Start", n => n.condition === "down"],
  ["pause", "Pause", whole], ["resume", "Resume", n => n.condition === "paused"],
  ["transfer", "Make leader", n => whole(n) && n.condition !== "leader"],
];
const NETWORK = [
  ["isolate", "Isolate", whole], ["split", "Split off", whole], ["slow", "Slow", whole], ["flaky", "Flaky", whole],
];
const REST = [["start_all", "Start all"], ["heal", "Heal the network"], ["write", "Send writes"], ["work", "Send tasks"]];
const FAULT_VERBS = ["kill", "pause", "transfer", ...NETWORK.map(([verb]) => verb)];
const controls = {chosen: ["leader"], verb: "kill", pending: new Set()};

const isChosen = name => controls.chosen.includes(name);

/** `add`: beside what is chosen already, or no longer. */
function choose(name, add = false) {
  const before = add ? controls.chosen.map(each => each === "leader" && state.leader ? state.leader : each) : [];
  const wanted = add && name === "leader" && state.leader ? state.leader : name;
  controls.chosen = before.includes(wanted) ? before.filter(each => each !== wanted) : [...before, wanted];
  if (!controls.chosen.length) controls.chosen = ["leader"];
  draw();
}

const selector = () => controls.chosen.map(name => name === "leader" ? state.leader_word || name : name).sort().join(",");

function command(verb) {
  return state ? state.commands[verb].replace("{}", selector()) : "";
}

function show(verb) {
  controls.verb = verb;
  const text = command(verb);
  if ($("shell").dataset.text === text) return;
  $("shell").dataset.text = text;
  $("shell").replaceChildren(commandElement(text));
}

/** A command as text, with a button that copies it and, if there is such an action, one that does it. */
function commandElement(text, run = null) {
  const copy = make("button", {type: "button", class: "small", "aria-label": `Copy: ${text}`}, "Copy");
  const code = make("code", {}, text);
  copy.addEventListener("click", async () => {
    copy.textContent = await copyText(text, code) ? "Copied" : "Selected";
    setTimeout(() => { copy.textContent = "Copy"; }, 1500);
  });
  const parts = [code, copy];
  if (run) {
    const button = make("button", {type: "button", class: "small acts", "aria-label": `Run: ${text}`}, "Run");
    button.addEventListener("click", run);
    parts.push(button);
  }
  return make("span", {class: "command"}, ...parts);
}

/** Where the clipboard is not to be had, the text is selected, so that the usual keys copy it. */
async function copyText(text, element) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch (error) {
    getSelection().selectAllChildren(element);
    return false;
  }
}

function drawButtons() {
  const nodes = state.cluster ? state.nodes : [];
  const names = ["leader", ...nodes.map(node => node.name)];
  controls.chosen = controls.chosen.filter(name => names.includes(name));
  if (!controls.chosen.length) controls.chosen = ["leader"];
  const key = names.join(" ") + state.leader_word;
  if ($("who").dataset.key !== key) {
    $("who").dataset.key = key;
    $("who").replaceChildren($("who").firstElementChild, ...names.map(name => {
      const button = make("button", {type: "button", "data-name": name}, name === "leader" ? state.leader_word || name : name);
      button.addEventListener("click", event => choose(name, $("several").checked || event.shiftKey || event.ctrlKey || event.metaKey));
      return button;
    }), $("several").parentElement);
  }
  $("several").parentElement.hidden = nodes.length < 3;
  $("several").checked &&= nodes.length > 2;
  for (const button of $("who").querySelectorAll("button")) button.setAttribute("aria-pressed", isChosen(button.dataset.name));
  for (const each of $("who").elements) each.disabled = Boolean(replay.step);
  const about = nodes.filter(node => isChosen(node.name) || isChosen("leader") && node.name === state.leader);
  const runs = Boolean(state.cluster && state.state !== "stopped" && !replay.step);
  for (const [verb, , fits] of [...BUTTONS, ...NETWORK]) {
    const alone = NETWORK.some(([each]) => each === verb) && (nodes.length < 2 || verb === "split" && about.length === nodes.length);
    $("do-" + verb).disabled = !runs || alone || !about.some(fits) || verb === "transfer" && about.length > 1;
  }
  for (const [verb] of REST) $("do-" + verb).disabled = !runs;
  $("do-write").textContent = state.writing ? "Stop the writes" : "Send writes";
  $("do-work").textContent = state.working ? "Stop the tasks" : "Send tasks";
  show(controls.verb);
}

/** An action that has not been answered yet is not sent again. */
async function act(verb, label, about = selector(), tell = report) {
  const key = `${verb} ${about}`;
  if (controls.pending.has(key)) return;
  controls.pending.add(key);
  tell(`${label} …`);
  try {
    const answer = await ask("act", {method: "POST", body: JSON.stringify({verb, selector: about})});
    const {error, outcome} = await answer.json();
    tell(error || outcome || `${label}: done.`, Boolean(error));
  } catch (error) {
    tell("The dashboard does not answer.", true);
  }
  controls.pending.delete(key);
}

/** A double click or a held key presses a button once, unless the button steps through something. */
function ignoreRepeats(event) {
  const isRepeat = event.detail > 1 || event.repeat && event.key === "Enter";
  if (!isRepeat || !event.target.closest("button:not([data-steps])")) return;
  event.preventDefault();
  event.stopPropagation();
}

function report(text, wrong = false, place = $("outcome")) {
  place.textContent = text;
  place.className = wrong ? "error" : "";
}

/** Where a module is deployed, ask before a fault or a sample load. Repairs need no question. */
function isConfirmed(verb) {
  const modules = state.job_runners.map(runner => runner.module || runner.name);
  const startsLoad = verb === "write" && !state.writing || verb === "work" && !state.working;
  if (!modules.length || !FAULT_VERBS.includes(verb) && !startsLoad) return true;
  return confirm(`This cluster runs ${[...new Set(modules)].join(", ")}. The following can disturb its work:\n\n${command(verb)}\n\nGo on?`);
}

function startControls() {
  for (const type of ["click", "keydown"]) addEventListener(type, ignoreRepeats, {capture: true});
  for (const [place, buttons] of [["what", BUTTONS], ["network", NETWORK], ["rest", REST]]) {
    for (const [verb, label] of buttons) {
      const button = make("button", {type: "button", id: "do-" + verb, disabled: ""}, label);
      button.addEventListener("click", () => {
        show(verb);
        if (isConfirmed(verb)) act(verb, button.textContent);
      });
      for (const event of ["mouseenter", "focus"]) button.addEventListener(event, () => show(verb));
      $(place).append(button);
    }
  }
}
