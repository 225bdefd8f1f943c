// Navigation, polling, sign-in and the notices that appear above every page.

import { openAction } from "./actions.js";
import { request, token } from "./api.js";
import { badge, byId, dateTime, h, prose, render } from "./dom.js";
import { drawEdges, overviewPage } from "./overview.js";
import { tablesPage } from "./tables.js";
import { timelinePage } from "./timeline.js";

const POLL_MS = 1000;
const POLL_USED_MS = 15_000;
const OLD_AFTER_MS = 4000;
const SUCCESS_SHOWN_S = 30;
const FAILURE_SHOWN_S = 3600;
const OPERATION_TONES = { running: "info", done: "ok", failed: "bad", unknown: "warn" };

const overview = { name: "overview", title: "Overview", view: overviewPage };
const tabs = [overview, { name: "timeline", title: "Timeline", view: timelinePage }];
const used = { name: "used", data: [] };
let session = null;

const currentTab = () => tabs.find((tab) => `#${tab.name}` === location.hash) ?? overview;
const mustSignIn = () => Boolean(session?.reads_need_token && !token.get());

async function load(tab) {
  if (tab.askedAt) return;
  tab.askedAt = Date.now();
  try {
    if (!session && tab === overview) {
      session = await request("session");
      tabs.push(...session.panels.map((panel) => ({ ...panel, view: tablesPage })));
    }
    if (session && !mustSignIn()) {
      Object.assign(tab, { data: await request(tab.name), loadedAt: Date.now(), error: "" });
      if (tab === overview) addNodePages();
    }
  } catch (error) {
    tab.error = error.status ? error.message : silence();
    if (error.status === 401 && session) {
      session.reads_need_token = true;
      byId("sign-in-error").textContent = error.message;
    }
  }
  tab.askedAt = null;
  draw();
}

function addNodePages() {
  for (const node of Object.keys(overview.data.nodes)) {
    const name = `node/${node}`;
    if (tabs.some((tab) => tab.name === name)) continue;
    tabs.push({ name, title: `Node ${node}`, view: tablesPage, is_optional: true });
  }
  if (!(Date.now() - used.loadedAt < POLL_USED_MS)) load(used);
}

function poll() {
  if (document.hidden) return;
  load(overview);
  load(currentTab());
  draw();
}

const isOutage = () => !overview.error && overview.data?.status.store.has_majority === false;

const silence = () => `${overview.data ? `Node ${overview.data.served_by}` : "The node"} does not respond.`;

function staleReason(tab) {
  if (isOutage()) return "This node cannot reach a majority of the store, so it serves no writes.";
  if (overview.error || tab.error) return overview.error || tab.error;
  return overview.askedAt && Date.now() - overview.askedAt > OLD_AFTER_MS ? silence() : "";
}

function staleNotice(reason) {
  const { nodes = {}, served_by } = overview.data ?? {};
  const links = Object.entries(nodes)
    .filter(([name]) => name !== served_by)
    .map(([name, { address }]) => [" ", h("a", { href: `//${address}/dashboard/` }, name)]);
  return h(isOutage() ? "p.banner.bad.outage" : "p.banner.warn",
    h("strong", isOutage() ? "Outage. " : "The data is stale. "), reason,
    links.length > 0 && [" Try another node:", links]);
}

function operationNotices({ operations = [], at_s } = {}) {
  const shownS = { running: Infinity, done: SUCCESS_SHOWN_S };
  return operations
    .filter(({ state, updated_at_s }) => at_s - updated_at_s < (shownS[state] ?? FAILURE_SHOWN_S))
    .filter(({ id }) => !sessionStorage.getItem(`dismissed-${id}`))
    .map(({ id, title, state, detail }) =>
      h(`div.banner.row.spread.${OPERATION_TONES[state]}`,
        h("p", h("strong", `${title}: ${state}`), detail && [" · ", prose(detail)]),
        state !== "running" && h("button.small", { "data-dismiss": id }, "Dismiss")));
}

function draw() {
  const tab = currentTab();
  const locked = mustSignIn();
  const stale = !locked && staleReason(tab);
  // Data can be old without a fault, as on a page that has not been open for a while.
  const isOld = Date.now() - tab.loadedAt > OLD_AFTER_MS || Boolean(stale) && !(isOutage() && tab === overview);
  const focusedNode = document.activeElement.closest("#page [data-node]")?.dataset.node;
  const cluster = overview.data?.status.cluster ?? "";
  document.title = `${tab.title} · primacy ${cluster}`;
  byId("cluster").textContent = cluster;
  byId("sign-in").hidden = !locked;
  byId("sign-out").hidden = !token.get();
  const isListed = (each) => !each.is_optional || each === tab || used.data.includes(each.name);
  const links = tabs.filter(isListed).map(({ name, title }) =>
    h("a", { href: `#${name}`, "aria-current": name === tab.name && "page" }, title));
  render(byId("tabs"), links, h("a", { href: "../lab/" }, "Election lab"));
  const live = !locked && overview.data && badge(`Live from ${overview.data.served_by}`, "ok");
  const trouble = isOutage() ? badge("No majority", "bad") : badge("Stale", "warn");
  render(byId("freshness"), stale ? trouble : isOld ? badge("Updating") : live);
  render(byId("notices"), stale && staleNotice(stale), !locked && operationNotices(overview.data));
  byId("page").classList.toggle("stale", isOld);
  render(byId("as-of"), !locked && isOld && tab.data && `This page shows the state at ${dateTime(tab.loadedAt / 1000)}.`);
  render(byId("page"), !locked && (tab.data ? tab.view(tab.data, stale, isOld) : h("p.muted", "Loading…")));
  // A node's card is replaced when its role changes.
  if (focusedNode && document.activeElement === document.body) {
    document.querySelector(`article[data-node="${CSS.escape(focusedNode)}"] a`)?.focus();
  }
  drawEdges();
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set(event.target.elements.token.value);
  event.target.reset();
  for (const tab of tabs) tab.error = "";
  poll();
});
byId("sign-out").addEventListener("click", () => {
  token.clear();
  location.reload();
});
document.addEventListener("click", ({ target }) => {
  const { action, node, dismiss } = target.dataset;
  if (action) openAction({ kind: action, node }, session, poll);
  if (dismiss) {
    sessionStorage.setItem(`dismissed-${dismiss}`, "1");
    draw();
  }
});

if (location.hash.startsWith("#token=")) {
  token.set(location.hash.slice("#token=".length));
  history.replaceState(null, "", location.pathname);
}
addEventListener("hashchange", () => {
  poll();
  scrollTo(0, 0);
});
addEventListener("resize", drawEdges);
document.addEventListener("visibilitychange", poll);
setInterval(poll, POLL_MS);
poll();
