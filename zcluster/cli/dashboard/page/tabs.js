// The tabs. The address names the chosen one or a job after "#", so that a reload and the Back button keep it.

const TABS = ["application", "cluster"];
let openTab = null;  // null until the first answer has shown whether there is an application

const hasApplication = () => Boolean(state.job_runners?.length || state.services?.length || state.job_queues?.length || state.streams || state.actors?.total);

function showTab(name) {
  if (name !== "cluster" && replay.step) leaveReplay();
  openTab = name;
  for (const each of TABS) {
    $(`${each}-panel`).hidden = each !== name;
    $(`${each}-tab`).setAttribute("aria-selected", each === name);
    $(`${each}-tab`).tabIndex = each === name ? 0 : -1;
  }
  showTip(null);
}

function followAddress() {
  const named = location.hash.slice(1);
  if (TABS.includes(named)) showTab(named);
  else if (addressedJob()) showTab("application");
  else if (state) showTab(hasApplication() ? "application" : "cluster");
  if (state) draw();
}

function chooseTab(name) {
  location.hash = name;
  followAddress();
}

function startTabs() {
  TABS.forEach((name, i) => {
    $(`${name}-tab`).addEventListener("click", () => chooseTab(name));
    $(`${name}-tab`).addEventListener("keydown", event => {
      const step = {ArrowRight: 1, ArrowLeft: -1}[event.key];
      if (!step) return;
      const next = TABS.at((i + step) % TABS.length);
      chooseTab(next);
      $(`${next}-tab`).focus();
    });
  });
  addEventListener("hashchange", followAddress);
  followAddress();
}
