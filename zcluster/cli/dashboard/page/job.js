// One job: its row with its buttons, which opens to show its arguments, steps, traceback and output.

const JOB_BUTTONS = {
  waiting: [["cancel_job", "Cancel"]], running: [["interrupt_job", "Interrupt"]], done: [],
  failed: [["retry_job", "Retry"], ["cancel_job", "Cancel"]], cancelled: [["retry_job", "Retry"]],
};
const JOB_MS = 2000;

/** A button that changes jobs, after which the list is loaded again. A read-only page has none. */
function jobButton(verb, label, subject, about) {
  if (state.read_only) return "";
  const button = make("button", {type: "button", class: "small acts", "aria-label": `${label} ${subject}`}, label);
  button.addEventListener("click", () => changeJobs(verb, `${label} ${subject}`, about, button.closest("#linked-job") ? reportLinked : reportJob));
  return button;
}

function jobRow(job) {
  const row = make("div", {}, make("details", {}, make("summary"), make("div")), make("span", {class: "buttons"}));
  row.firstChild.addEventListener("toggle", () => followJob(job, row));
  drawJobSummary(job, row);
  return row;
}

function drawJobSummary(job, row) {
  const key = JSON.stringify([job.state, job.note, job.at, job.awaits_retry]);
  if (row.dataset.key === key) return;  // a selection and the focus stay while nothing changes
  row.dataset.key = key;
  row.className = `job ${job.state}`;
  row.querySelector("summary").replaceChildren(make("b", {}, job.function), make("bdi", {}, job.arguments), " ",
    make("span", {}, job.note), " ", make("small", {}, `${job.state} · ${job.label} · ${dateAndTime(job.at)}`));
  const actions = [...job.awaits_retry ? [["retry_job_now", "Retry now"]] : [], ...JOB_BUTTONS[job.state]];
  row.lastChild.replaceChildren(...actions.map(([verb, label]) => jobButton(verb, label, job.label, `${job.queue}/${job.id}`)),
    jobLink(job, "Open"));
}

async function loadJob({queue, id}) {
  try {
    return await (await ask(`job?${query({queue, id})}`)).json();
  } catch (error) {
    return {problem: "The dashboard does not answer."};
  }
}

/** Keep a row up to date for as long as it is open. */
async function followJob(job, row) {
  const details = row.firstChild;
  if (row.isFollowed) return;
  row.isFollowed = true;
  let shown = "";
  while (details.open && row.isConnected) {
    const began = performance.now(), found = await loadJob(job), key = JSON.stringify(found);
    if (!found.problem) drawJobSummary(found, row);
    if (key !== shown) drawJobDetails(found, details.lastChild);
    shown = key;
    await new Promise(resolve => setTimeout(resolve, Math.max(JOB_MS, 10 * (performance.now() - began))));
  }
  row.isFollowed = false;
}

function drawJobDetails(found, body) {
  const scrolled = body.querySelector(".output")?.scrollTop ?? 0;
  body.replaceChildren(...found.problem ? [found.problem] : jobDetails(found));
  body.querySelector(".output")?.scrollTo(0, scrolled);
}

function jobDetails({facts, parent, steps, steps_left_out: leftOut, traceback, output, output_note: note}) {
  const entries = Object.entries(facts).filter(([label]) => label !== "steps");
  const parts = [make("dl", {}, ...entries.flatMap(([label, value]) =>
    [make("dt", {}, label), make("dd", {}, label === "parent" ? jobLink(parent) : value)]))];
  if (steps.length) parts.push(make("h3", {}, "Steps"), stepTable(steps));
  if (leftOut) parts.push(make("small", {}, `${count(leftOut)} more steps are left out; zcluster jobs show lists all.`));
  if (traceback) parts.push(make("h3", {}, "Traceback"), make("pre", {}, traceback));
  parts.push(make("h3", {}, "Output"));
  const lines = output.flatMap(line => [make("small", {}, `${clock(1000 * line.at, 0)} attempt ${line.attempt}  `), `${line.text}\n`]);
  if (lines.length) parts.push(make("pre", {class: "output"}, ...lines));
  return [...parts, make("small", {}, note)];
}

function stepTable(steps) {
  const titles = ["Step", "State", "Ended", "Took", "Outcome"].map(title => make("th", {scope: "col"}, title));
  const table = make("table", {class: "stacks steps"}, make("thead", {}, make("tr", {}, ...titles)), make("tbody"));
  table.tBodies[0].append(...steps.map(step => stackedRow(table,
    make("th", {scope: "row"}, make("bdi", {}, step.name), " ", make("small", {}, step.kind), " ", step.child ? jobLink(step.child) : ""),
    make("td", {class: step.state === "failed" ? "wrong" : ""}, step.state),
    make("td", {}, step.ended_at ? dateAndTime(step.ended_at) : "-"), make("td", {}, step.took), make("td", {}, step.error ? make("pre", {}, step.error) : step.outcome))));
  return table;
}

// -- a job's address --------------------------------------------------------------------------------------------------
// "#job?queue=Q&id=I" shows a job at the top of the page, so that the search stays. A link that has only this part
// keeps the token of the page's address.
const JOB_ADDRESS = "#job?";
// address: the one that the section is drawn for. nextLoad: when to ask again for a job that could not be shown.
const linked = {address: "", label: "", nextLoad: Infinity};
const reportLinked = (text, wrong = false) => report(text, wrong, $("linked-outcome"));

function addressedJob() {
  if (!location.hash.startsWith(JOB_ADDRESS)) return null;
  const fields = new URLSearchParams(location.hash.slice(JOB_ADDRESS.length));
  return {queue: fields.get("queue") ?? "", id: fields.get("id") ?? ""};
}

function jobLink({queue, id, label}, text = label) {
  const link = make("a", {href: JOB_ADDRESS + query({queue, id}), "aria-label": `${text === label ? "Job" : text} ${label}`}, text);
  link.addEventListener("click", () => link.hash === location.hash && $("linked-job").scrollIntoView());
  return link;
}

async function drawLinkedJob() {
  const job = addressedJob(), address = job ? location.hash : "", isNew = address !== linked.address;
  if (isNew) {
    Object.assign(linked, {address, label: "", nextLoad: job ? 0 : Infinity});
    $("linked-job").hidden = !job;
    $("linked-row").replaceChildren();
    $("linked-outcome").textContent = "";
    if (job) scrollTo(0, 0);
  }
  if (performance.now() < linked.nextLoad) return;
  linked.nextLoad = Infinity;
  const found = await loadJob(job);
  if (address !== linked.address) return;
  if (found.problem) {
    linked.nextLoad = performance.now() + JOB_MS;
    $("linked-row").replaceChildren(make("span", {class: "wrong"}, found.problem));
    return;
  }
  const row = jobRow(found);
  linked.label = found.label;
  $("linked-row").replaceChildren(row);
  drawJobDetails(found, row.firstChild.lastChild);
  row.firstChild.open = true;
  if (isNew) row.querySelector("summary").focus({preventScroll: true});
}
