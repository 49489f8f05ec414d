// The nodes and the network between them; and what has just happened there, in slow motion.

const BURST_NS = 2000000000n, STORY_MS = 1000, STORY_MAX = 10, STORY_STAYS_MS = 10000, MOVE_MS = 400;
const NODE = 48;  // radius of a node
const SQUARES_MAX = 6;  // workers that fit into a node as a square each
const TOLD = new Set(["killed", "paused", "resumed", "peer_exited", "election", "leader", "stepped_down", "hands_over",
  "transfer", "partition", "drop", "allow", "slow", "flaky", "heal", "power_cut", "down"]);

/** What the ring shows: the present, or a step of the replay. */
const shown = () => replay.step ? {...state, ...replay.step.then, workers: [], pulse: []} : state;

// -- where everything is ----------------------------------------------------------------------------------------------
function circle(names, centre, radius, wide = 1) {
  const start = names.length === 2 ? Math.PI : Math.PI / 2;
  return names.map((name, i) => {
    const angle = 2 * Math.PI * i / names.length - start;
    return [name, {x: centre + wide * radius * Math.cos(angle), y: radius * Math.sin(angle)}];
  });
}

/** The sides of a partition, if straight lines can show it. A node that is in touch with all would stand on such a line. */
function sidesApart({nodes, network: {sides}}) {
  const hasBridge = nodes.some(node => node.condition !== "down" && !sides.flat().includes(node.name));
  return sides.length > 3 || hasBridge ? [] : sides;
}

/** The sides stand apart, with room for the cut between them, and the other nodes, which are down, below them.
    Returns: {at: name -> place, gaps: [x of each cut], high: half the height of the sides}. */
function places(nodes, sides) {
  const names = nodes.map(node => node.name);
  if (!sides.length) {
    const clear = (NODE + 14) / (1 - Math.cos(2 * Math.PI / names.length));  // no link passes under a third node
    const radius = names.length === 1 ? 0 : Math.max(names.length < 6 ? 120 : 165, clear);
    return {at: new Map(circle(names, 0, radius, 1.3)), gaps: [], high: 0};
  }
  const down = nodes.filter(node => !sides.flat().includes(node.name));
  const gap = 120, found = [], gaps = [];
  let left = 0, high = 0;
  sides.forEach((side, i) => {
    const radius = side.length === 1 ? 0 : (side.length < 5 ? 78 : 64) / Math.sin(Math.PI / side.length);
    if (i) {
      gaps.push(left + gap / 2);
      left += gap;
    }
    const placed = circle(side, left + radius + NODE, radius);
    found.push(...placed);
    left += 2 * (radius + NODE);
    high = Math.max(high, ...placed.map(([, {y}]) => Math.abs(y) + NODE));
  });
  down.forEach((node, i) => found.push([node.name, {x: left / 2 + 130 * (i - (down.length - 1) / 2), y: high + 80}]));
  return {at: new Map(found), gaps, high};
}

const moving = {from: new Map(), to: new Map(), gaps: [], high: 0, key: "", began: 0};

/** Where nodes are at this moment, on their way to where they belong. */
function currentPlaces(seen) {
  const sides = sidesApart(seen);
  const key = JSON.stringify([seen.nodes.map(node => [node.name, sides.length && node.condition === "down"]), sides]);
  if (key !== moving.key) {
    const {at, gaps, high} = places(seen.nodes, sides);
    const first = moving.key === "";
    moving.from = first ? at : new Map([...at].map(([name, place]) => [name, moving.now?.get(name) || place]));
    Object.assign(moving, {to: at, gaps, high, key, began: first || calm.matches ? -MOVE_MS : performance.now()});
  }
  const share = clamp((performance.now() - moving.began) / MOVE_MS, 0, 1), ease = share * share * (3 - 2 * share);
  moving.now = new Map([...moving.to].map(([name, to]) => {
    const from = moving.from.get(name);
    return [name, {x: from.x + (to.x - from.x) * ease, y: from.y + (to.y - from.y) * ease}];
  }));
  if (share < 1) requestAnimationFrame(drawRing);
  return {at: moving.now, gaps: share < 1 ? [] : moving.gaps, high: moving.high};
}

// -- links ------------------------------------------------------------------------------------------------------------
const between = (a, b, name) => make("line", {x1: a.x, y1: a.y, x2: b.x, y2: b.y, class: name});

function cross(x, y) {
  return [between({x: x - 7, y: y - 7}, {x: x + 7, y: y + 7}, "cross"), between({x: x - 7, y: y + 7}, {x: x + 7, y: y - 7}, "cross")];
}

function drawLink(seen, a, b, at, grouped) {
  const cuts = new Set(seen.network.cuts.map(pair => pair.join(" ")));
  const there = cuts.has(`${a.name} ${b.name}`), back = cuts.has(`${b.name} ${a.name}`);
  const [from, to] = [at.get(a.name), at.get(b.name)];
  if (there || back) {
    if (grouped) return [];  // one line says it for all links
    // One way only: the cross is next to the one who does not hear.
    const near = Math.min(.5, (NODE + 20) / Math.hypot(to.x - from.x, to.y - from.y));
    const share = there && back ? .5 : there ? 1 - near : near;
    return [between(from, to, "link cut"), ...cross(from.x + (to.x - from.x) * share, from.y + (to.y - from.y) * share)];
  }
  const partly = seen.network.drops.some(drop => drop.includes(a.name) && drop.includes(b.name));
  if (partly) return [between(from, to, "link cut")];  // without a cross, because some messages pass
  const hears = node => ["follower", "other"].includes(node.condition);
  const [leader, other] = a.condition === "leader" ? [a, b] : [b, a];
  if (grouped && [a, b].some(node => node.condition === "down")) return [];
  if (leader.condition !== "leader" || !hears(other)) return [between(from, to, "link")];
  const writes = (seen.pulse.at(-1) || {}).writes_per_s > 0;
  const [start, end] = [at.get(leader.name), at.get(other.name)];
  return [between(start, end, "link"), between(start, end, writes ? "link follows flows" : "link follows")];
}

/** One line for all links between two sides. */
function drawCut(x, top, bottom, deaf) {
  const text = deaf === null ? "cut" : deaf ? "cannot receive →" : "← cannot receive";
  return [between({x, y: top}, {x, y: bottom}, "link cut wide"), make("text", {x, y: top - 8, class: "fault"}, text)];
}

// -- nodes ------------------------------------------------------------------------------------------------------------
function below(seen, node) {
  const {slow, flaky} = seen.network, faults = [];
  if (slow[node.name]) faults.push(`slow, ${slow[node.name]} ms`);
  if (flaky[node.name]) faults.push("flaky");
  const receivers = seen.network.drops.filter(([from]) => from === node.name).map(([, to]) => to);
  if (receivers.length) faults.push(`drops some to ${receivers.length > 2 ? `${receivers.length} nodes` : receivers.join(" ")}`);
  if (faults.length) return [faults.join(", "), "fault"];
  if (node.condition === "leader") return [node.term, "below"];
  const lag = node.lag === null ? "" : node.lag ? `${count(node.lag)} behind` : "in sync";
  return [node.term === seen.term || node.condition === "down" ? lag : [node.term, lag].filter(Boolean).join(", "), "below"];
}

function drawNode(seen, node, {x, y}) {
  const group = make("g", {"data-name": node.name, class: `node ${node.condition} ${node.role}`, transform: `translate(${x} ${y})`},
    make("circle", {class: "body", r: NODE}), make("text", {class: "in name", y: -2}, node.name),
    make("text", {class: "in role", y: 15}, node.role));
  const workers = seen.workers.filter(worker => worker.node === node.name);
  if (workers.length > SQUARES_MAX) {
    const busy = workers.filter(worker => worker.running).length;
    group.append(make("text", {class: "in load", y: 29}, `${busy}/${workers.length} busy`));
  } else {
    workers.forEach((worker, i) => group.append(make("rect", {
      class: worker.running ? "worker busy" : "worker", x: 10 * i - 5 * workers.length + 1.5, y: 24, width: 7, height: 7})));
  }
  const [text, kind] = below(seen, node);
  group.append(make("text", {class: kind, y: y < -20 ? -58 : 68}, text));
  const isTarget = isChosen(node.name) || isChosen("leader") && node.condition === "leader";
  if (isTarget && !replay.step) group.append(make("circle", {class: "chosen", r: NODE + 5}));
  return group;
}

/** On the way down already: until the button is up again the node may have been drawn anew. */
function startRing() {
  $("ring").addEventListener("pointerdown", event => {
    const name = event.target.closest(".node")?.dataset.name;
    if (name && !replay.step) choose(name, event.shiftKey || event.ctrlKey || event.metaKey);
  });
}

function drawRing() {
  if (openTab !== "cluster") return;
  const seen = shown();
  if (!seen || !seen.cluster || !seen.nodes.length) {
    $("ring").replaceChildren();
    drawRing.last = null;
    return;
  }
  const {at, gaps, high} = currentPlaces(seen), parts = [], sides = seen.network.sides;
  const grouped = sidesApart(seen).length > 0;
  seen.nodes.forEach((a, i) => seen.nodes.slice(i + 1).forEach(b => parts.push(...drawLink(seen, a, b, at, grouped))));
  const all = [...at.values()], [xs, ys] = [all.map(place => place.x), all.map(place => place.y)];
  const [left, top] = [Math.min(...xs) - 76, Math.min(...ys) - 76], bottom = Math.max(...ys) + (seen.network.held ? 100 : 76);
  if (seen.network.held) parts.push(make("text", {x: (Math.min(...xs) + Math.max(...xs)) / 2, y: bottom - 6, class: "fault"}, "elections are held"));
  for (const x of gaps) parts.push(...drawCut(x, 8 - high, high, seen.network.deaf));
  const told = replay.step || story.now;
  if (told?.event === "election" && at.has(told.who)) {
    const cut = new Set(seen.network.cuts.filter(([from]) => from === told.who).map(([, to]) => to));
    const asked = seen.nodes.filter(node => node.name !== told.who && node.condition !== "down" && !cut.has(node.name));
    parts.push(...asked.map(node => between(at.get(told.who), at.get(node.name), "votes")));
  }
  for (const node of seen.nodes) parts.push(drawNode(seen, node, at.get(node.name)));
  const key = parts.map(part => part.outerHTML).join("");
  if (key === drawRing.last) return;  // so that what moves goes on moving
  drawRing.last = key;
  $("ring").replaceChildren(...parts);
  const drawn = $("ring").getBBox();  // a long label at the edge needs more than the usual margin
  const from = Math.min(left, drawn.x - 2), to = Math.max(Math.max(...xs) + 76, drawn.x + drawn.width + 2);
  $("ring").setAttribute("viewBox", `${from} ${top} ${to - from} ${bottom - top}`);
  const cut = sides.length > 1 ? `; cut between ${sides.map(side => side.join(" ")).join(" and ")}` : "";
  $("ring").setAttribute("aria-label", seen.nodes.map(n => [`${n.name}: ${n.role}`, below(seen, n)[0]].filter(Boolean).join(", ")).join("; ") + cut);
}

// -- what has just happened, in slow motion ---------------------------------------------------------------------------
const story = {now: null, queue: [], began: null, last: null, told: null, fading: 0};
const stamp = event => BigInt(event.monotonic_ns || 0);

function follow(events) {
  const newest = events.reduce((most, event) => stamp(event) > most ? stamp(event) : most, story.told || 0n);
  const fresh = story.told === null ? [] : events.filter(e => stamp(e) > story.told && TOLD.has(e.event) && !e.who.includes("."));
  story.told = newest;
  if (replay.step) return;
  if (fresh.length && story.queue.length && stamp(fresh[0]) - stamp(story.queue.at(-1)) > BURST_NS) story.queue = [];  // that is another story
  story.queue = [...story.queue, ...fresh].slice(-STORY_MAX);
  if (story.now === null && story.queue.length) tellNext();
}

const brief = text => text.replace("fault: ", "").replace(/, (which exited|incarnation) [^;]*/, "");

function tellNext() {
  story.now = replay.step ? null : story.queue.shift() || null;
  clearTimeout(story.fading);
  if (story.now === null) {
    story.began = null;
    story.fading = setTimeout(() => replay.step || $("story").replaceChildren(), STORY_STAYS_MS);
  } else {
    const now = stamp(story.now);
    if (story.began === null || now - story.last > BURST_NS) story.began = now;  // what follows soon belongs together
    story.last = now;
    tellStory(story.now, Number((now - story.began) / 1000n) / 1000);
    setTimeout(tellNext, STORY_MS);
  }
  drawRing();
  if (story.now) wave(story.now.who);
}

/** One event in words; `ms`: after the first one that belongs to it. */
function tellStory(event, ms) {
  const after = ms ? make("small", {}, `after ${duration(ms)}`) : "";
  $("story").replaceChildren([event.who, brief(event.text)].filter(Boolean).join(": "), after);
}

function wave(name) {
  const place = state.cluster && moving.now?.get(name);
  if (place) $("ring").append(make("circle", {class: "wave", cx: place.x, cy: place.y, r: NODE}));
}
