// Durable jobs: the counts of each queue and function, the next scheduled runs, and a search for jobs.

const JOB_STATES = ["waiting", "running", "done", "failed", "cancelled"];
const JOB_BUTTONS = {
  waiting: [["cancel_job", "Cancel"]], running: [["interrupt_job", "Interrupt"]], done: [],
  failed: [["retry_job", "Retry"], ["cancel_job", "Cancel"]], cancelled: [["retry_job", "Retry"]],
};
const LIST_MS = 1000, RELIST_MS = 5000, TYPING_MS = 250;
const SEARCH_FIELDS = ["id", "function", "state", "queue"];
// search: a text for each of SEARCH_FIELDS, empty for any. listed: the search and the counts that the list was loaded for.
const jobs = {search: null, listed: "", listedAt: 0, loading: false, nextLoad: 0, rows: new Map(), typing: 0};

const query = fields => new URLSearchParams(fields).toString();
const dateAndTime = seconds => `${new Date(1000 * seconds).toLocaleDateString("sv")} ${clock(1000 * seconds, 0)}`;

function timeUntil(seconds) {
  const left = Math.max(0, seconds - Date.now() / 1000);
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]].find(([, each]) => left >= each) || ["s", 1];
  return `in ${Math.floor(left / length)} ${unit}`;
}

function drawJobs() {
  const queues = state.job_queues, runners = state.job_runners || [];
  if (!state.cluster || !queues) {  // the last counts stay, marked as old
    $("jobs").classList.add("stale");
    return;
  }
  $("jobs").classList.remove("stale");
  $("jobs").hidden = !queues.length && !runners.length;
  $("jobs-runners").textContent = runners.length ? runners.map(runner => `${runner.module || runner.name}: ${runner.state}`).join(" · ") : "No module is deployed";
  $("job-part").hidden = !queues.length;
  if (!queues.length) return;
  jobs.search ??= {id: "", function: "", state: queues.some(queue => queue.counts.failed) ? "failed" : "", queue: ""};
  drawQueues(queues);
  drawJobFunctions(state.job_functions);
  drawSchedules(queues.flatMap(queue => queue.schedules));
  drawChoices("function", state.job_functions.map(each => each.function));
  drawChoices("state", JOB_STATES);
  drawChoices("queue", queues.map(queue => queue.name));
  loadJobs(queues);
}

function drawQueues(queues) {
  drawCounts($("queues"), "queue", queues, name => [name]).forEach(([runners, control], i) => {
    const {name, paused, counts} = queues[i];
    runners.textContent = queues[i].runners.length || "none";
    runners.className = !queues[i].runners.length && counts.waiting ? "wrong" : "";
    if (control.dataset.paused === String(paused)) return;
    control.dataset.paused = paused;
    const [verb, label] = paused ? ["resume_queue", "Resume queue"] : ["pause_queue", "Pause queue"];
    const button = make("button", {type: "button", class: "small", "aria-label": `${label} ${name}`}, paused ? "Resume" : "Pause");
    button.addEventListener("click", () => act(verb, `${label} ${name}`, name, reportJob));
    control.replaceChildren(make("span", {class: paused ? "wrong" : ""}, paused ? "paused " : "active "), state.read_only ? "" : button);
  });
}

function drawJobFunctions(functions) {
  $("job-functions").hidden = !functions.length;
  const rows = functions.map(each => ({name: each.function, counts: each.counts}));
  drawCounts($("job-functions"), "function", rows, functionName).forEach((cells, i) => {
    const {mean_run_seconds: run, mean_wait_seconds: wait, oldest_due_at: since} = functions[i];
    [run, wait, since && Math.max(0, Date.now() / 1000 - since)].forEach((seconds, k) => {
      cells[k].textContent = seconds === null ? "–" : duration(1000 * seconds);
    });
  });
}

/**
 * Fill a table with a button for each count, which searches for those jobs. Returns: the other cells of each row.
 * The rows are rebuilt only when the names change, so that a button keeps the focus while its count moves.
 */
function drawCounts(table, field, rows, title) {
  const body = table.tBodies[0], names = JSON.stringify(rows.map(row => row.name)), others = 1 + JOB_STATES.length;
  const searchOf = (name, jobState) => ({id: "", function: "", state: jobState, queue: "", [field]: name});
  if (body.dataset.names !== names) {
    body.dataset.names = names;
    body.replaceChildren(...rows.map(({name}) => stackedRow(table, make("th", {scope: "row"}, ...title(name)),
      ...JOB_STATES.map(each => make("td", {}, countButton(searchOf(name, each)))),
      ...[...table.tHead.rows[0].cells].slice(others).map(() => make("td")))));
  }
  return rows.map((row, i) => {
    JOB_STATES.forEach((each, k) => {
      const button = body.rows[i].cells[k + 1].firstChild, number = row.counts[each];
      button.textContent = count(number);
      button.classList.toggle("wrong", each === "failed" && number > 0);
      button.setAttribute("aria-label", `${count(number)} ${each} ${field === "queue" ? "in" : "of"} ${row.name}`);
      button.setAttribute("aria-pressed", query(jobs.search) === query(searchOf(row.name, each)));
    });
    return [...body.rows[i].cells].slice(others);
  });
}

function countButton(search) {
  const button = make("button", {type: "button", class: "small", "data-state": search.state});
  button.addEventListener("click", () => {
    $("search-id").value = "";
    searchJobs(search);
    $("job-part").scrollIntoView({block: "nearest"});
  });
  return button;
}

function drawSchedules(schedules) {
  $("schedules").hidden = !schedules.length;
  const rows = [...schedules].sort((a, b) => (a.next_at ?? Infinity) - (b.next_at ?? Infinity)).map(each => make("tr", {},
    make("th", {scope: "row"}, ...functionName(each.function), each.name ? make("small", {}, ` as ${each.name}`) : ""),
    make("td", {}, make("code", {}, each.schedule), make("small", {}, each.timezone ? ` ${each.timezone}` : "")),
    each.held_by ? make("td", {class: "wrong"}, "held up") : make("td", {}, ...each.next_at === null ? ["–"] : [timeUntil(each.next_at), make("small", {}, ` ${dateAndTime(each.next_at)}`)])));
  $("schedules").tBodies[0].replaceChildren(...rows);
}

// -- the search -------------------------------------------------------------------------------------------------------
/** The chosen value stays among the choices when its last job has gone. */
function drawChoices(field, names) {
  const select = $(`search-${field}`), chosen = jobs.search[field];
  const values = [...new Set(["", ...names, chosen])], key = JSON.stringify([values, chosen]);
  if (select.dataset.key === key) return;
  select.dataset.key = key;
  select.replaceChildren(...values.map(value => make("option", {value}, value || "any")));
  select.value = chosen;
}

function searchJobs(changes) {
  jobs.search = {...jobs.search, ...changes};
  jobs.nextLoad = 0;
  reportJob("");
  drawJobs();
}

function startJobs() {
  for (const field of SEARCH_FIELDS.slice(1)) {
    $(`search-${field}`).addEventListener("change", event => searchJobs({[field]: event.target.value}));
  }
  $("search-id").addEventListener("input", () => {
    clearTimeout(jobs.typing);
    jobs.typing = setTimeout(() => {
      const id = $("search-id").value.trim();
      searchJobs(id && !jobs.search.id ? {id, function: "", state: "", queue: ""} : {id});  // no earlier choice hides the job
    }, TYPING_MS);
  });
}

/** The number of jobs that match, from the counts; null if the counts cannot tell. */
function matchCount(queues, search) {
  const chosen = queues.filter(queue => !search.queue || queue.name === search.queue);
  if (search.id) return null;
  const counts = chosen.map(queue => search.function ? queue.functions[search.function] || {} : queue.counts);
  return counts.flatMap(each => (search.state ? [search.state] : JOB_STATES).map(name => each[name] || 0)).reduce((a, b) => a + b, 0);
}

/** A search may scan a long queue, so the pause after it grows with the time that it took. */
async function loadJobs(queues) {
  if (jobs.loading || performance.now() < jobs.nextLoad) return;
  const search = jobs.search, total = matchCount(queues, search), began = performance.now();
  const key = JSON.stringify([search, queues.map(queue => [queue.counts, queue.recent_failures])]);
  if (key === jobs.listed && began - jobs.listedAt < RELIST_MS) return;
  jobs.loading = true;
  $("job-list").classList.toggle("stale", jobs.nextLoad === 0);
  try {
    const answer = await (await ask(`jobs?${query(search)}`)).json();
    if (search !== jobs.search) return;
    if (answer.problem) reportJob(answer.problem, true);
    else drawJobList(search, answer, total);
    Object.assign(jobs, {listed: key, listedAt: began, nextLoad: began + Math.max(LIST_MS, 10 * (performance.now() - began))});
  } catch (error) {
    reportJob("The dashboard does not answer.", true);
  } finally {
    jobs.loading = false;
  }
}

function searchTitle(search) {
  const subject = search.state ? `${search.state[0].toUpperCase()}${search.state.slice(1)} jobs` : "Jobs";
  const parts = [search.function && `of ${search.function}`, search.queue && `in ${search.queue}`, search.id && `whose id begins with ${search.id}`];
  return [subject, ...parts.filter(Boolean)].join(" ");
}

/** Rows are kept and never moved, so that an open traceback, a selection and the focus stay. */
function drawJobList(search, {jobs: listed, order}, total) {
  const all = total > listed.length ? ` of ${count(total)}` : "";
  const extent = !listed.length ? ": none" : order && (all || total === null) ? `: the ${order} ${listed.length}${all}` : "";
  $("job-title").textContent = searchTitle(search) + extent;
  $("job-list").classList.remove("stale");
  if ($("job-list").dataset.search !== query(search)) {  // another search has another order
    $("job-list").dataset.search = query(search);
    $("job-list").replaceChildren();
    jobs.rows.clear();
  }
  const keyed = new Map(listed.map(job => [JSON.stringify([job.queue, job.id, job.state, job.attempt, job.at]), job]));
  for (const [key, row] of jobs.rows) {
    if (keyed.has(key)) continue;
    row.remove();
    jobs.rows.delete(key);
  }
  let previous = null;
  for (const [key, job] of keyed) {
    if (!jobs.rows.has(key)) {
      jobs.rows.set(key, jobRow(job));
      if (previous) previous.after(jobs.rows.get(key));
      else $("job-list").prepend(jobs.rows.get(key));
    }
    previous = jobs.rows.get(key);
    previous.querySelector("summary span").textContent = job.note;
  }
}

function jobRow(job) {
  const body = make("div");
  const details = make("details", {}, make("summary", {}, make("b", {}, job.function), " ", make("span"), " ",
    make("small", {}, `${job.state} · ${job.label} · ${dateAndTime(job.at)}`)), body);
  details.addEventListener("toggle", () => details.open && showJob(job, body));
  const buttons = (state.read_only ? [] : JOB_BUTTONS[job.state]).map(([verb, label]) => {
    const button = make("button", {type: "button", class: "small", "aria-label": `${label} ${job.label}`}, label);
    button.addEventListener("click", async () => {
      await act(verb, `${label} ${job.label}`, `${job.queue}/${job.id}`, reportJob);
      Object.assign(jobs, {listed: "", nextLoad: 0});
    });
    return button;
  });
  return make("div", {class: `job ${job.state}`}, details, ...buttons);
}

async function showJob({queue, id}, body) {
  try {
    const {problem, facts, traceback} = await (await ask(`job?${query({queue, id})}`)).json();
    if (problem) return body.replaceChildren(problem);
    const list = make("dl", {}, ...Object.entries(facts).flatMap(([label, value]) => [make("dt", {}, label), make("dd", {}, value)]));
    return body.replaceChildren(list, traceback ? make("pre", {}, traceback) : "");
  } catch (error) {
    return body.replaceChildren("The dashboard does not answer.");
  }
}

const reportJob = (text, wrong = false) => report(text, wrong, $("job-outcome"));
