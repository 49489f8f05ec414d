// Services and consumers: a row for each one, and below it the problem that it has. Methods have their own table.

const appsShown = {};
let methodBodies = new Map();  // by the method's full name
const figure = number => number === null ? "–" : count(number);
const latency = seconds => seconds === null ? "–" : duration(1000 * seconds);
const HIGHEST_BOUND_S = 10;  // the bound after it also stands for all longer times

/** A percentile is known only as the bound of a histogram's bucket. */
function percentile(seconds) {
  if (seconds === null) return "–";
  return seconds > HIGHEST_BOUND_S ? `>${latency(HIGHEST_BOUND_S)}` : `≤${latency(seconds)}`;
}

function drawApps() {
  drawAppTable("services", state.services, service => service.module, service => [
    replicasText(service), figure(service.calls), percentile(service.latency_p50_seconds),
    percentile(service.latency_p99_seconds), figure(service.errors), figure(service.restarts),
  ]);
  if (state.cluster) drawMethods();
  drawAppTable("consumers", state.consumers, consumer => consumer.function, consumer => [
    `${consumer.members} of ${consumer.members_expected}`, figure(consumer.lag), figure(consumer.errors), figure(consumer.restarts),
  ]);
}

/** Each method keeps its element, so that its open traceback outlasts new figures. */
function drawMethods() {
  const meanTime = ({recent}) => (recent.wait_mean_seconds ?? 0) + (recent.run_mean_seconds ?? 0);
  const methods = state.services.flatMap(service => service.methods.map(method => ({...method, name: `${service.name}.${method.name}`})));
  methods.sort((first, second) => meanTime(second) - meanTime(first));
  $("methods").hidden = !methods.length;
  const table = $("methods").querySelector("table");
  methodBodies = new Map(methods.map(({name}) => [name, methodBodies.get(name) ?? make("tbody", {}, make("tr"))]));
  for (const method of methods) drawMethod(table, methodBodies.get(method.name), method);
  const bodies = [...methodBodies.values()];
  const isInOrder = bodies.length === table.tBodies.length && bodies.every((body, i) => body === table.tBodies[i]);
  if (!isInOrder) table.replaceChildren(table.tHead, ...bodies);
}

function drawMethod(table, body, method) {
  const {recent, last_error: error} = method;
  const means = [recent.wait_mean_seconds, recent.run_mean_seconds].map(latency);
  const percentiles = [recent.latency_p50_seconds, recent.latency_p99_seconds].map(percentile);
  const texts = [...means, ...percentiles, ...[method.calls, method.errors, method.unserved].map(figure), callTime(method.last_call_ms)];
  const row = stackedRow(table, make("th", {scope: "row"}, make("bdi", {}, method.name)), ...texts.map(text => make("td", {}, text)));
  if (!row.isEqualNode(body.rows[0])) body.rows[0].replaceWith(row);
  if (!error) {
    body.rows[1]?.remove();
    return;
  }
  if (!body.rows[1]) {
    body.append(make("tr", {class: "cause"}, make("td", {colspan: row.cells.length}, make("details", {}, make("summary"), make("pre")))));
  }
  const details = body.querySelector("details");
  if (details.open) return;  // the error that is being read stays
  details.firstChild.textContent = `Latest error, ${callTime(error.at_ms)}: ${error.text}`;
  details.lastChild.textContent = error.traceback || "No traceback is kept here. `zcluster logs` has those that the method has raised.";
}

function callTime(ms) {
  const time = new Date(ms);
  return time.toDateString() === new Date().toDateString() ? time.toLocaleTimeString() : time.toLocaleString();
}

function replicasText({replicas, replicas_min: least, replicas_max: most}) {
  if (least === null) return figure(replicas);
  return `${replicas} of ${least === most ? most : `${least}–${most}`}`;
}

/** `origin` names the code of a record, and `cells` gives the texts that follow its state. */
function drawAppTable(id, records, origin, cells) {
  $(id).classList.toggle("stale", !state.cluster);
  if (!state.cluster) return;
  $(id).hidden = !records.length;
  const key = JSON.stringify(records);
  if (key === appsShown[id]) return;  // a selection stays while nothing changes
  appsShown[id] = key;
  const table = $(id).querySelector("table");
  table.tBodies[0].replaceChildren(...records.flatMap(record => {
    const title = make("th", {scope: "row"}, make("bdi", {}, record.name), " ", make("small", {}, make("bdi", {}, origin(record))));
    const condition = make("td", record.problem ? {class: "wrong"} : {}, record.state);
    const row = stackedRow(table, title, condition, ...cells(record).map(text => make("td", {}, text)));
    if (!record.problem) return [row];
    return [row, make("tr", {class: "cause"}, make("td", {colspan: row.cells.length}, make("small", {}, record.problem)))];
  }));
}
