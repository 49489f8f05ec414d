// Durable jobs: the counts of each queue and function, the next scheduled runs, and a search for jobs.

const JOB_STATES = ["waiting", "running", "done", "failed", "cancelled"];
const LIST_MS = 1000, RELIST_MS = 5000, TYPING_MS = 250;
const TYPED_FIELDS = ["argument", "error", "id"], CHOSEN_FIELDS = ["function", "state", "queue"];
const ANY_JOB = Object.fromEntries([...TYPED_FIELDS, ...CHOSEN_FIELDS].map(field => [field, ""]));
// search: a text for each field, empty for any. listed: the search and the counts that the list was loaded for.
// cursors: one for each page after the first, up to the one that is shown. page: the server's answer for that one.
const jobs = {search: ANY_JOB, cursors: [], page: null, listed: "", listedAt: 0, loading: false, nextLoad: 0, rows: new Map(), typing: 0};

const query = fields => new URLSearchParams(fields).toString();
const dateAndTime = seconds => `${new Date(1000 * seconds).toLocaleDateString("sv")} ${clock(1000 * seconds, 0)}`;

function timeUntil(seconds) {
  const left = Math.max(0, seconds - Date.now() / 1000);
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]].find(([, each]) => left >= each) || ["s", 1];
  return `in ${Math.floor(left / length)} ${unit}`;
}

function drawJobs() {
  const queues = state.job_queues, runners = state.job_runners || [];
  if (!queues) return;
  $("jobs").hidden = !queues.length && !runners.length;
  $("jobs-runners").textContent = runners.length ? runners.map(runner => `${runner.module || runner.name}: ${runner.state}`).join(" · ") : "No module is deployed";
  $("job-part").hidden = !queues.length;
  drawQueues(queues);
  drawJobFunctions(state.job_functions);
  drawSchedules(queues.flatMap(queue => queue.schedules));
  drawChoices("function", state.job_functions.map(each => each.function));
  drawChoices("state", JOB_STATES);
  drawChoices("queue", queues.map(queue => queue.name));
  if (queues.length) loadJobs(queues);
}

function drawQueues(queues) {
  drawCounts($("queues"), "queue", queues, name => [name]).forEach(([runners, control], i) => {
    const {name, paused, counts} = queues[i];
    runners.textContent = queues[i].runners.length || "none";
    runners.className = !queues[i].runners.length && counts.waiting ? "wrong" : "";
    if (control.dataset.paused === String(paused)) return;
    control.dataset.paused = paused;
    const [verb, label] = paused ? ["resume_queue", "Resume queue"] : ["pause_queue", "Pause queue"];
    const button = make("button", {type: "button", class: "small acts", "aria-label": `${label} ${name}`}, paused ? "Resume" : "Pause");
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
  const searchOf = (name, jobState) => ({...ANY_JOB, state: jobState, [field]: name});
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
    searchJobs(search);
    $("job-part").scrollIntoView({block: "nearest"});
  });
  return button;
}

/** The rows are rebuilt only when the schedules change, so that a button keeps its place and the focus. */
function drawSchedules(schedules) {
  $("schedules").hidden = !schedules.length;
  const body = $("schedules").tBodies[0], key = JSON.stringify(schedules, ["function", "name", "schedule", "timezone"]);
  if (body.dataset.key !== key) {
    body.dataset.key = key;
    body.replaceChildren(...schedules.map(each => make("tr", {},
      make("th", {scope: "row"}, ...functionName(each.function), each.name ? make("small", {}, ` as ${each.name}`) : ""),
      make("td", {}, make("code", {}, each.schedule), make("small", {}, each.timezone ? ` ${each.timezone}` : "")),
      make("td"), make("td", {}, jobButton("run_schedule", "Run now", each.name || each.function, each.name || each.function)))));
  }
  schedules.forEach((each, i) => body.rows[i].cells[2].replaceChildren(...nextRun(each)));
}

function nextRun({held_by: heldBy, next_at: at}) {
  if (heldBy) return [make("span", {class: "wrong"}, "held up")];
  return at === null ? ["–"] : [timeUntil(at), make("small", {}, ` ${dateAndTime(at)}`)];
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

function searchJobs(changes, cursors = []) {
  Object.assign(jobs, {search: {...jobs.search, ...changes}, cursors, page: null, listed: "", nextLoad: 0});
  for (const field of TYPED_FIELDS) {
    if (field in changes && typed(field) !== changes[field]) $(`search-${field}`).value = oneLine(changes[field]);
  }
  $("job-title").textContent = `${searchTitle(jobs.search)}: searching …`;
  drawListButtons();
  reportJob("");
  drawJobs();
}

const oneLine = text => text.replaceAll("\n", " ");

/** A field cannot hold the line breaks of a group's error, so that error stays until the field is edited. */
function typed(field) {
  const text = $(`search-${field}`).value.trim();
  return text === oneLine(jobs.search[field]) ? jobs.search[field] : text;
}

function searchTyped() {
  const texts = Object.fromEntries(TYPED_FIELDS.map(field => [field, typed(field)]));
  searchJobs(texts.id && !jobs.search.id ? {...ANY_JOB, id: texts.id} : texts);  // no earlier choice hides the job
}

function startJobs() {
  for (const field of CHOSEN_FIELDS) {
    $(`search-${field}`).addEventListener("change", event => searchJobs({[field]: event.target.value}));
  }
  for (const field of TYPED_FIELDS) {
    $(`search-${field}`).addEventListener("input", () => {
      clearTimeout(jobs.typing);
      jobs.typing = setTimeout(searchTyped, TYPING_MS);
    });
  }
  $("jobs-next").addEventListener("click", () => searchJobs({}, [...jobs.cursors, jobs.page.next]));
  $("jobs-previous").addEventListener("click", () => searchJobs({}, jobs.cursors.slice(0, -1)));
  $("retry-all").addEventListener("click", retryAll);
  $("linked-close").addEventListener("click", () => chooseTab("application"));
}

async function retryAll() {
  if (!confirm(`${searchTitle(jobs.search)}\n\nRetry all ${count(jobs.page.total)}?`)) return;
  await changeJobs("retry_all", "Retrying", query(jobs.search));
}

async function changeJobs(verb, label, about, tell = reportJob) {
  await act(verb, label, about, tell);
  Object.assign(jobs, {listed: "", nextLoad: 0});
}

/** A search may scan a long queue, so the pause after it grows with the time that it took. */
async function loadJobs(queues) {
  if (jobs.loading || performance.now() < jobs.nextLoad) return;
  const search = jobs.search, cursor = jobs.cursors.at(-1) || "", began = performance.now();
  const key = JSON.stringify([search, queues.map(queue => [queue.counts, queue.recent_failures])]);
  if (key === jobs.listed && began - jobs.listedAt < RELIST_MS) return;
  jobs.loading = true;
  if (jobs.nextLoad === 0) $("job-list").classList.add("stale");
  try {
    const answer = await (await ask(`jobs?${query({...search, cursor})}`)).json();
    if (search !== jobs.search) return;
    if (answer.problem) dropJobList(answer.problem);
    else drawJobList(search, answer);
    Object.assign(jobs, {listed: key, listedAt: began, nextLoad: began + Math.max(LIST_MS, 10 * (performance.now() - began))});
  } catch (error) {
    dropJobList("the dashboard does not answer");
  } finally {
    jobs.loading = false;
  }
}

/** The jobs of an earlier answer stay faded, and a later answer takes the problem away. */
function dropJobList(problem) {
  jobs.page = null;
  $("job-title").textContent = `${searchTitle(jobs.search)}: ${problem}`;
  $("job-list").classList.add("stale");
  drawListButtons();
}

function searchTitle(search) {
  const subject = search.state ? `${search.state[0].toUpperCase()}${search.state.slice(1)} jobs` : "Jobs";
  const parts = [
    search.function && `of ${search.function}`, search.queue && `in ${search.queue}`,
    search.argument && `with the argument “${search.argument}”`, search.error && `with the error “${search.error}”`,
    search.id && `whose id begins with ${search.id}`,
  ];
  return [subject, ...parts.filter(Boolean)].join(" ");
}

function extentText(search, {jobs: listed, order, total}) {
  if (!total) return search.argument ? ": none (hidden arguments are not searched)" : ": none";
  if (jobs.cursors.length) return `: page ${jobs.cursors.length + 1}, ${listed.length} of ${count(total)}`;
  return order ? `: the ${order} ${listed.length} of ${count(total)}` : "";
}

function drawListButtons() {
  const {page, cursors, search} = jobs;
  $("retry-all").hidden = state.read_only || !page?.total || !["failed", "cancelled"].includes(search.state);
  $("retry-all").textContent = `Retry all ${count(page?.total || 0)}`;
  $("job-pages").hidden = !cursors.length && !page?.next;
  $("jobs-previous").disabled = !cursors.length;
  $("jobs-next").disabled = !page?.next;
}

/** Each group of equal failures has a button that searches for its jobs. */
function drawEqualFailures({failures, failures_left_out: leftOut}) {
  const list = $("job-failures"), key = JSON.stringify([failures, leftOut]);
  list.hidden = !failures.length;
  if (list.dataset.key === key) return;
  list.dataset.key = key;
  list.replaceChildren(...failures.map(group => {
    const times = counted(group.count, "job");
    const button = make("button", {type: "button", class: "small", "aria-label": `Find ${times} with ${group.error}`}, times);
    button.addEventListener("click", () => searchJobs(group.search));
    return make("div", {}, button, make("span", {}, make("b", {}, group.function), " ", make("bdi", {class: "wrong"}, group.error)));
  }), leftOut ? make("small", {}, `and ${count(leftOut)} with other errors`) : "");
}

/** Rows are kept and never moved, so that an open traceback, a selection and the focus stay. */
function drawJobList(search, page) {
  jobs.page = page;
  $("job-title").textContent = searchTitle(search) + extentText(search, page);
  drawListButtons();
  drawEqualFailures(page);
  $("job-list").classList.remove("stale");
  if ($("job-list").dataset.search !== query(search)) {  // another search has another order
    $("job-list").dataset.search = query(search);
    $("job-list").replaceChildren();
    jobs.rows.clear();
  }
  const keyed = new Map(page.jobs.map(job => [`${job.queue}/${job.id}`, job]));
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
    drawJobSummary(job, previous);
  }
}

const reportJob = (text, wrong = false) => report(text, wrong, $("job-outcome"));
