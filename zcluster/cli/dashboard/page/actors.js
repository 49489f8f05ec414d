// Actors: a row for each one, and below it the cause of its last death.

let actorsShown = "";

function drawActors() {
  $("actors").classList.toggle("stale", !state.cluster);
  if (!state.cluster) return;
  const {listed, total} = state.actors;
  $("actors").hidden = !total;
  $("actors-sum").textContent = listed.length < total ? `the oldest ${count(listed.length)} of ${count(total)}` : count(total);
  const rows = listed.map(actor => ({...actor, memory: size(actor.rss_bytes), rss_bytes: null}));
  const key = JSON.stringify(rows);
  if (key === actorsShown) return;  // a selection stays while nothing changes
  actorsShown = key;
  $("actor-table").tBodies[0].replaceChildren(...rows.flatMap(actorRows));
}

function actorRows(actor) {
  const title = make("th", {scope: "row"}, make("bdi", {}, actor.label), " ", make("small", {}, make("bdi", {}, actor.class)));
  const condition = make("td", actor.state === "running" ? {} : {class: "wrong"}, actor.state);
  const cells = [actor.worker || "–", String(actor.pid || "–"), actor.restarts, actor.age, actor.memory];
  const row = stackedRow($("actor-table"), title, condition, ...cells.map(text => make("td", {}, text)));
  return actor.cause ? [row, make("tr", {class: "cause"}, make("td", {colspan: 7}, make("small", {}, actor.cause)))] : [row];
}
