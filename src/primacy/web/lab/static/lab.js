// The election lab. The server turns a script into a recording, and this page steps through it.
// An action replaces the rest of the script. The URL fragment holds the script and the position.

import { diagram, labelOf, toneOf } from "./diagram.js";

const PLAY_INTERVAL_MS = 300;
const LOOKAHEAD_S = 10;
const EVENT_TONES = { action: "info", accepted: "ok", rejected: "bad" };
const FREE_PLAY = "Step through the messages, and crash, pause or isolate a node at any point. "
  + "Isolated nodes can reach only each other. Go back to try something else.";

const $ = (id) => document.getElementById(id);
const main = document.querySelector("main");
let run = null;
let position = 0;
let player = null;
let latestRequest = 0;
let saveTimer = null;

function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

async function fetchRecording(script) {
  const headers = { "Content-Type": "application/json" };
  const token = sessionStorage.getItem("primacy-token");
  if (token) headers.Authorization = `Bearer ${token}`;
  const response = await fetch("run", { method: "POST", headers, body: JSON.stringify(script) });
  if (response.status === 401) throw new Error("enter the API token on the dashboard first.");
  const body = await response.json();
  if (!response.ok) throw new Error(`${body.error}. ${body.hint}`);
  return body;
}

/** Runs a script and shows the frame `start`, given as an index or a predicate. */
async function load(script, start = 0, scenario = $("scenario").value) {
  const request = ++latestRequest;
  main.ariaBusy = "true";
  const result = await fetchRecording(script).catch((error) => error);
  if (request !== latestRequest) return;
  main.ariaBusy = "false";
  $("error").hidden = !(result instanceof Error);
  if (result instanceof Error) {
    $("error").textContent = `The lab could not run: ${result.message}`;
    return;
  }
  if (!run) {
    for (const [value, { title }] of Object.entries(result.scenarios)) {
      $("scenario").append(element("option", { value }, title));
    }
  }
  run = result;
  $("scenario").value = scenario;
  $("algorithm").value = run.script.algorithm;
  $("size").value = run.script.nodes;
  $("description").textContent = run.scenarios[scenario]?.description ?? FREE_PLAY;
  $("position").max = run.frames.length - 1;
  $("experiment").hidden = false;
  show(typeof start === "function" ? run.frames.findIndex(start) : start);
}

function reset() {
  const prepared = run?.scenarios[$("scenario").value]?.script;
  load({ ...prepared, algorithm: $("algorithm").value, nodes: Number($("size").value) });
}

function act(kind, target) {
  if (main.ariaBusy === "true") return;
  const { at_s, actions_done } = run.frames[position];
  const action = { at_s, kind, target, after_frame: position };
  const actions = [...run.script.actions.slice(0, actions_done), action];
  const duration_s = Math.min(at_s + LOOKAHEAD_S, run.duration_max_s);
  load({ ...run.script, actions, duration_s }, (frame) => frame.actions_done === actions.length);
}

const isSynod = () => run.script.algorithm === "synod";
const isShown = (frame) => frame.kind !== "routine" || $("routine").checked;

/** The tone and the sentence that summarise a frame. */
function verdict(frame) {
  const nodes = run.states[frame.state];
  if (isSynod()) {
    const learner = nodes.find((node) => node.role === "decided");
    return learner ? ["ok", `A value is chosen: a node has ${learner.summary}.`] : ["warn", "No node has learned a value."];
  }
  const claimants = nodes.filter((node) => labelOf(node) === "leader");
  const acting = claimants.filter((node) => node.can_act).map((node) => node.name);
  const stale = claimants.find((node) => !node.can_act);
  if (acting.length > 1) return ["bad", `Split brain: nodes ${acting.join(" and ")} are leading at once.`];
  if (stale) return ["warn", `Node ${stale.name} still believes it leads, but a majority has moved on.`];
  return acting.length ? ["ok", `Node ${acting[0]} is the leader.`] : ["warn", "There is no leader."];
}

function nodeRow(node) {
  const button = (slot, [text, kind], isEnabled = true) => element("button", {
    id: `${slot}-${node.name}`,
    className: "small",
    ariaLabel: `${text} node ${node.name}`,
    disabled: !isEnabled,
    onclick: () => act(kind, Number(node.name)),
  }, text);
  const isDown = node.status === "down";
  const canWrite = node.status === "up" && (isSynod() || node.role === "leader");
  return element("li", { className: "row" },
    element("strong", {}, node.name),
    element("span", { className: `badge ${toneOf(node)}` }, labelOf(node)),
    element("span", { className: "muted" }, isDown ? "" : node.summary),
    element("span", { className: "row" },
      button("crash", isDown ? ["Restart", "revive"] : ["Crash", "crash"]),
      button("pause", node.status === "paused" ? ["Resume", "revive"] : ["Pause", "pause"], !isDown),
      button("isolate", node.is_isolated ? ["Rejoin", "rejoin"] : ["Isolate", "isolate"]),
      button("write", [isSynod() ? "Propose" : "Write", "write"], canWrite)));
}

/** Replaces only the rows that changed, so that a click during playback is not lost. */
function showNodes(nodes) {
  const focused = document.activeElement?.id;
  const list = $("nodes");
  if (list.children.length !== nodes.length) list.replaceChildren(...nodes.map(nodeRow));
  nodes.map(nodeRow).forEach((row, index) => {
    if (!row.isEqualNode(list.children[index])) list.children[index].replaceWith(row);
  });
  if (focused) $(focused)?.focus({ preventScroll: true });
  $("heal").disabled = !nodes.some((node) => node.is_isolated);
}

function eventRow(frame, index) {
  return element("li", { className: EVENT_TONES[frame.kind] ?? "" },
    element("span", { className: "muted" }, `${frame.at_s.toFixed(3)} s`),
    element("span", {}, frame.text),
    index === 0 && frame.fields ? element("code", {}, frame.fields) : "");
}

function show(wanted) {
  const last = run.frames.length - 1;
  position = Math.max(0, Math.min(wanted, last));
  const frame = run.frames[position];
  const past = run.frames.slice(0, position + 1).reverse();
  const sent = run.flights.slice(0, frame.sent_count).filter((each) => !each.is_routine || $("routine").checked);
  const inFlight = sent.filter((each) => each.arrives_s > frame.at_s);
  const current = isShown(frame) ? run.flights[frame.flight] : null;
  const writes = past.filter((each) => each.kind === "accepted" || each.kind === "rejected");
  const [tone, text] = verdict(frame);
  $("verdict").className = `banner ${tone}`;
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  $("diagram").replaceChildren(...diagram(run.states[frame.state], frame, inFlight, current));
  $("events").replaceChildren(...past.filter(isShown).slice(0, 7).map(eventRow));
  $("writes").replaceChildren(...writes.slice(0, 5).map(eventRow));
  $("storage").hidden = !writes.length;
  $("position").value = position;
  $("clock").textContent = `${frame.at_s.toFixed(3)} s · messages sent: ${sent.length} · in flight: ${inFlight.length}`
    + (position === last ? " · end of the run" : "");
  showNodes(run.states[frame.state]);
  clearTimeout(saveTimer);
  saveTimer = setTimeout(save, 200); // Browsers limit how often the URL may change.
}

function save() {
  const saved = { script: run.script, position, scenario: $("scenario").value };
  history.replaceState(null, "", `#${encodeURIComponent(JSON.stringify(saved))}`);
}

function restore() {
  try {
    const saved = JSON.parse(decodeURIComponent(location.hash.slice(1)));
    load(saved.script, Math.trunc(saved.position) || 0, saved.scenario);
  } catch {
    reset();
  }
}

/** Moves to the next frame that matches, and returns whether there was one. */
function forward(matches = isShown) {
  const next = run.frames.findIndex((frame, index) => index > position && matches(frame));
  if (next >= 0) show(next);
  else if (run.script.duration_s >= run.duration_max_s) $("clock").textContent = `The run has ended, at its limit of ${run.duration_max_s} s. Go back, or reset.`;
  else $("clock").textContent = "There are no further events. Act on a node to continue, or reset.";
  return next >= 0;
}

function back() {
  show(run.frames.findLastIndex((frame, index) => index < position && isShown(frame)));
}

function skip() {
  const [, now] = verdict(run.frames[position]);
  if (!forward((frame) => frame.kind in EVENT_TONES || verdict(frame)[1] !== now)) show(Infinity);
}

function togglePlay() {
  clearInterval(player);
  const tick = () => main.ariaBusy === "true" || forward() || togglePlay();
  player = player ? null : setInterval(tick, PLAY_INTERVAL_MS);
  $("play").textContent = player ? "Stop" : "Play";
}

$("scenario").onchange = () => {
  const prepared = run?.scenarios[$("scenario").value];
  if (prepared) load(prepared.script);
  else reset();
};
$("algorithm").onchange = $("size").onchange = $("reset").onclick = reset;
$("play").onclick = togglePlay;
$("step").onclick = () => forward();
$("back").onclick = back;
$("skip").onclick = skip;
$("heal").onclick = () => act("rejoin", "all");
$("routine").onchange = () => show(position);
$("position").oninput = () => show(Number($("position").value));
document.addEventListener("keydown", (event) => {
  if (!run || event.altKey || event.metaKey || event.target.matches("select, [type=range]")) return;
  if (event.key === "ArrowRight") forward();
  if (event.key === "ArrowLeft") back();
});
window.addEventListener("hashchange", restore);
restore();
