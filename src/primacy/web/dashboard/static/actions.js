// The dialog that previews an action and asks for confirmation.

import { request, token } from "./api.js";
import { byId, h, prose, render } from "./dom.js";

const RECHECK_MS = 1000;

const dialog = byId("dialog");
const form = byId("action");
const fields = form.elements;
const error = byId("action-error");
let current = null;

export function openAction(action, session, onStarted) {
  const opened = (current = { action, session, onStarted });
  form.reset();
  error.textContent = "";
  fields.confirm.disabled = true;
  showField("reason", action.kind === "pause");
  showField("node", action.kind === "reinit");
  showField("token", session.changes_need_token && !token.get());
  render(byId("preview"), h("h2", { id: "action-title" }, "Checking…"));
  dialog.showModal();
  loadPreview(opened);
}

/** Repeats while the action is blocked, so that the dialog unlocks when the cluster is ready. */
async function loadPreview(opened) {
  if (opened !== current || !dialog.open) return;
  const { action, session } = opened;
  try {
    opened.preview = await request(`preview?kind=${action.kind}&node=${action.node ?? ""}`);
    if (opened.preview.blockers.length) setTimeout(loadPreview, RECHECK_MS, opened);
    if (session.read_only_reason) opened.preview.blockers.push(session.read_only_reason);
    if (opened === current) drawPreview();
  } catch (failure) {
    if (opened === current) error.textContent = failure.message;
  }
}

function showField(name, isShown) {
  fields[name].disabled = fields[name].parentElement.hidden = !isShown;
}

const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

function drawPreview() {
  if (!current.preview) return;
  const { title, effects, blockers, command } = current.preview;
  const reason = fields.reason.value && ` --reason ${shellQuote(fields.reason.value)}`;
  render(byId("preview"),
    h("h2", { id: "action-title" }, title),
    h("ul", effects.map((effect) => h("li", effect))),
    h("div.field", h("span.muted", "Equivalent command"), h("pre", command + reason)),
    blockers.map((blocker) => h("p.banner.warn", prose(blocker))));
  const isNamed = fields.node.disabled || fields.node.value.trim() === current.action.node;
  fields.confirm.disabled = Boolean(blockers.length || !isNamed || current.isSending);
}

form.addEventListener("input", drawPreview);
fields.cancel.addEventListener("click", () => dialog.close());
form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const sent = current;
  if (!fields.token.disabled) token.set(fields.token.value);
  sent.isSending = true;
  drawPreview();
  try {
    await request("actions", { ...sent.action, reason: fields.reason.value, epoch: sent.preview.epoch });
    if (sent === current) dialog.close();
    sent.onStarted();
  } catch (failure) {
    error.textContent = failure.message + (failure.status ? "" : " The action may have started.");
    if ([401, 403].includes(failure.status)) showField("token", true);
    if (failure.status === 409) await loadPreview(sent);
  }
  sent.isSending = false;
  drawPreview();
});
