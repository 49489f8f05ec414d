// Services and consumers: a row for each one, and below it the problem that it has.

const appsShown = {};
const figure = number => number === null ? "–" : count(number);
const latency = seconds => seconds === null ? "–" : duration(1000 * seconds);

function drawApps() {
  drawAppTable("services", state.services, service => service.module, service => [
    replicasText(service), figure(service.calls), latency(service.latency_p50_seconds),
    latency(service.latency_p99_seconds), figure(service.errors), figure(service.restarts),
  ]);
  drawAppTable("consumers", state.consumers, consumer => consumer.function, consumer => [
    `${consumer.members} of ${consumer.members_expected}`, figure(consumer.lag), figure(consumer.errors), figure(consumer.restarts),
  ]);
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
