// Durable jobs: the counts of each queue, the next scheduled runs, and the jobs behind the count that is chosen.

const JOB_STATES = ["waiting", "running", "done", "failed", "cancelled"];
const JOB_BUTTONS = {
  waiting: [["cancel_job", "Cancel"]], running: [["interrupt_job", "Interrupt"]], done: [],
  failed: [["retry_job", "Retry"], ["cancel_job", "Cancel"]], cancelled: [["retry_job", "Retry"]],
};
const LIST_MS = 1000, RELIST_MS = 5000;
// chosen: {queue, state}. listed: the choice and the counts that the list was loaded for.
const jobs = {chosen: null, listed: "", listedAt: 0, loading: false, nextLoad: 0, rows: new Map()};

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
  if (!queues.some(queue => queue.name === jobs.chosen?.queue)) {
    const failing = queues.find(queue => queue.counts.failed);
    jobs.chosen = failing ? {queue: failing.name, state: "failed"} : null;
  }
  drawQueues(queues);
  drawSchedules(queues.flatMap(queue => queue.schedules));
  loadJobs(queues.find(queue => queue.name === jobs.chosen?.queue));
}

/** The rows are rebuilt only when the queues change, so that a button keeps the focus while its count moves. */
function drawQueues(queues) {
  const body = $("queues").tBodies[0], names = JSON.stringify(queues.map(queue => queue.name));
  if (body.dataset.names !== names) {
    body.dataset.names = names;
    body.replaceChildren(...queues.map(({name}) => make("tr", {}, make("th", {scope: "row"}, name),
      ...JOB_STATES.map(each => make("td", {}, countButton(name, each))), make("td"))));
  }
  queues.forEach((queue, i) => {
    body.rows[i].querySelectorAll("button").forEach((button, k) => {
      const each = JOB_STATES[k], number = queue.counts[each];
      button.textContent = count(number);
      button.classList.toggle("wrong", each === "failed" && number > 0);
      button.setAttribute("aria-label", `${count(number)} ${each} in ${queue.name}`);
      button.setAttribute("aria-pressed", jobs.chosen?.queue === queue.name && jobs.chosen.state === each);
    });
    const runners = body.rows[i].lastChild;
    runners.textContent = queue.runners.length || "none";
    runners.className = !queue.runners.length && queue.counts.waiting ? "wrong" : "";
  });
}

function countButton(queue, chosenState) {
  const button = make("button", {type: "button", class: "small", "data-state": chosenState});
  button.addEventListener("click", () => {
    jobs.chosen = {queue, state: chosenState};
    jobs.nextLoad = 0;
    reportJob("");
    drawJobs();
  });
  return button;
}

function drawSchedules(schedules) {
  $("schedules").hidden = !schedules.length;
  const rows = [...schedules].sort((a, b) => (a.next_at ?? Infinity) - (b.next_at ?? Infinity)).map(each => make("tr", {},
    make("th", {scope: "row"}, ...functionName(each.function)),
    make("td", {}, make("code", {}, each.schedule), make("small", {}, each.timezone ? ` ${each.timezone}` : "")),
    make("td", {}, ...each.next_at === null ? ["–"] : [timeUntil(each.next_at), make("small", {}, ` ${dateAndTime(each.next_at)}`)])));
  $("schedules").tBodies[0].replaceChildren(...rows);
}

// -- the list ---------------------------------------------------------------------------------------------------------
/** A listing may scan a long queue, so the pause after it grows with the time that it took. */
async function loadJobs(queue) {
  $("job-part").hidden = !queue;
  if (!queue || jobs.loading || performance.now() < jobs.nextLoad) return;
  const chosen = jobs.chosen, key = JSON.stringify([chosen, queue.counts, queue.recent_failures]), began = performance.now();
  if (key === jobs.listed && began - jobs.listedAt < RELIST_MS) return;
  jobs.loading = true;
  try {
    const total = queue.counts[chosen.state];
    const answer = total ? await (await ask(`jobs?${query(chosen)}`)).json() : {jobs: []};
    if (chosen !== jobs.chosen) return;
    if (answer.problem) reportJob(answer.problem, true);
    else drawJobList(chosen, answer.jobs, total);
    Object.assign(jobs, {listed: key, listedAt: began, nextLoad: began + Math.max(LIST_MS, 10 * (performance.now() - began))});
  } catch (error) {
    reportJob("The dashboard does not answer.", true);
  } finally {
    jobs.loading = false;
  }
}

/** Rows are kept and never moved, so that an open traceback, a selection and the focus stay. */
function drawJobList(chosen, listed, total) {
  const title = `${chosen.state[0].toUpperCase()}${chosen.state.slice(1)} jobs in ${chosen.queue}`;
  $("job-title").textContent = !listed.length ? `${title}: none` : total > listed.length ? `${title}: ${listed.length} of ${count(total)}` : title;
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
    make("small", {}, `${job.label} · ${dateAndTime(job.at)}`)), body);
  details.addEventListener("toggle", () => details.open && showJob(job, body));
  const buttons = JOB_BUTTONS[job.state].map(([verb, label]) => {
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
