// Backlogs: for each queue and consumer group, whether it is catching up, and below that the reason if it lags.

const BACKLOGS_MS = 2000;
const SPARK_WIDTH = 160, SPARK_HEIGHT = 24;
const WORRYING = ["falling behind", "no progress"];

function startBacklogs() {
  const isShown = () => openTab === "application" && state?.cluster && hasApplication();
  repeat(() => isShown() ? "backlogs" : null, () => isShown() ? BACKLOGS_MS : POLL_MS, drawBacklogs);
}

function drawBacklogs({problem, backlogs}) {
  $("backlogs").classList.toggle("stale", Boolean(problem));
  if (problem) return;
  $("backlogs").hidden = !backlogs.length;
  const table = $("backlogs").querySelector("table"), selection = getSelection();
  if (!selection.isCollapsed && table.contains(selection.anchorNode)) return;  // someone is copying an error
  table.tBodies[0].replaceChildren(...backlogs.flatMap(each => {
    const tone = {class: WORRYING.includes(each.direction) ? "wrong" : ""};
    const row = stackedRow(table,
      make("th", {scope: "row"}, make("bdi", {}, each.name), " ", make("small", {}, each.kind)),
      make("td", {}, count(each.backlog)), make("td", tone, sparkline(each.history)),
      make("td", {}, each.finished), make("td", tone, each.trend));
    if (!each.reason) return [row];
    return [row, make("tr", {class: "cause"}, make("td", {colspan: row.cells.length}, make("small", {}, "Why: "), each.reason))];
  }));
}

/** `history` has pairs of an age in seconds and a backlog, the oldest first. The scale begins at 0. */
function sparkline(history) {
  const oldest = Math.max(1, history[0][0]), top = Math.max(1, ...history.map(([, backlog]) => backlog));
  const points = history.map(([age, backlog]) => `${SPARK_WIDTH * (1 - age / oldest)} ${SPARK_HEIGHT * (1 - backlog / top)}`);
  const label = `from ${count(history[0][1])} to ${count(history.at(-1)[1])} in ${duration(1000 * oldest)}`;
  const attributes = {class: "spark", viewBox: `0 0 ${SPARK_WIDTH} ${SPARK_HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label};
  return make("svg", attributes, make("path", {d: `M${points.join("L")}`}));
}
