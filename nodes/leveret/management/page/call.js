// One call of a task: its state, its attempts, and the actions that its state allows.

import { html, useEffect, useState } from "./html.js";
import { encodePath, get, request } from "./api.js";
import {
  Badge,
  DetailList,
  DialogButton,
  Link,
  Loaded,
  Name,
  Table,
  withNames,
} from "./components.js";
import { formatAgo, formatDateTime, formatDuration, formatNumber } from "./format.js";
import { showLabels } from "./labels.js";
import { CallTask } from "./new-call.js";
import { RecordedAttempts, RecordSection } from "./record.js";
import { toText } from "./values.js";

const REFRESH_MS = 2000;
const BADGE_KINDS = {
  SUCCESS: "good",
  FAILURE: "bad",
  RETRY: "warning",
  REVOKED: "warning",
  REJECTED: "warning",
};
const PLACES = {
  worker: "in a worker",
  ready: "in its queue",
  delayed: "delayed",
  failed: "kept among the failed calls",
  "dead letter": "a dead letter",
};
const WAIT_REASONS = {
  worker: "a worker",
  time: "its time",
  limit: "a limit",
  key: "another call with its key",
  pause: "the end of a pause",
  task: "an earlier task",
};

export const formatRuntime = (seconds) =>
  typeof seconds === "number" &&
  (seconds < 1 ? `${Math.round(seconds * 1000)} ms` : formatDuration(seconds * 1000));

const CallBadge = ({ state }) =>
  html`<${Badge} kind=${BADGE_KINDS[state]}>${toText(state ?? "unknown").toLowerCase()}</${Badge}>`;

/** A call's state. That shows a start only if it was stored, so a second badge may add it. */
export function CallState({ call: { state, place, running_on: runningOn, is_over: isOver } }) {
  const held = runningOn ? "running" : place === "worker" && !isOver && PLACES.worker;
  return html`<${CallBadge} state=${state} />${held && html` <${Badge}>${held}</${Badge}>`}`;
}

/** A link to a call's page. */
export const CallLink = ({ vhost, id, children }) =>
  html`<${Link} to=${["tasks", vhost, toText(id)]}>
    ${children ?? html`<${Name} value=${id} />`}
  </${Link}>`;

/** Polls, because several calls may be open, and a browser allows only a few event streams. */
function useCall(vhost, id) {
  const [response, setResponse] = useState({});
  const [version, setVersion] = useState(0);
  useEffect(() => {
    let isCurrent = true;
    const load = async (isFirst) => {
      if (!isCurrent) return;
      if (isFirst || !document.hidden) {
        const result = await get(`/tasks${encodePath(vhost, id)}`).then(
          (data) => ({ data }),
          (error) => ({ error }),
        );
        // A button that disappears would take its open dialog with it.
        if (isCurrent && !document.querySelector("dialog[open]")) setResponse(result);
      }
      setTimeout(load, REFRESH_MS);
    };
    load(true);
    return () => (isCurrent = false);
  }, [vhost, id, version]);
  return [response, () => setVersion(Date.now())];
}

export function CallFacts({ vhost, call }) {
  const entries = [
    ["ID", html`<${CallLink} vhost=${vhost} id=${call.id} />`],
    ["Labels", showLabels(call.labels)],
    ["Waits for", WAIT_REASONS[call.waits_for]],
    ["Message", PLACES[call.place]],
    [
      "Queue",
      call.queue && html`<${Link} to=${["queues", vhost, call.queue]} name=${call.queue} />`,
    ],
    ["Worker", call.worker],
    ["Last change", call.at_ms > 0 && formatAgo(call.at_ms)],
    ["Due", call.due_ms ? formatDateTime(call.due_ms) : call.eta],
    ["Arguments", call.args],
    ["Keyword arguments", call.kwargs !== "{}" && call.kwargs],
    ["Retries", call.retries > 0 && formatNumber(call.retries)],
    ["Runtime", formatRuntime(call.runtime)],
    ["Progress", !call.is_over && Object.keys(call.progress).length > 0 && call.progress],
    ["Result", call.result],
    ["Error", call.exception],
  ];
  return html`<${DetailList} entries=${entries} />
    ${call.traceback && html`<h3>Traceback</h3><pre>${toText(call.traceback)}</pre>`}`;
}

const ATTEMPT_COLUMNS = [
  { name: "Ended", render: (attempt) => attempt.at_ms > 0 && formatAgo(attempt.at_ms) },
  { name: "State", render: (attempt) => html`<${CallBadge} state=${attempt.state} />` },
  { name: "Worker", isWideOnly: true, render: (attempt) => attempt.worker },
  {
    name: "Runtime",
    isNumber: true,
    isWideOnly: true,
    render: (attempt) => formatRuntime(attempt.runtime),
  },
  { name: "Outcome", isLong: true, render: (attempt) => attempt.exception ?? attempt.result },
];

/** Only a call's own message or state names its task. */
function describeNameless({ state, waits_for }) {
  if (waits_for === "task") return "Later task of a job";
  return state ? "Call" : "Unknown call";
}

/** `onState` gets a text that changes whenever the call moves on. */
export function Call({ vhost, id, onState }) {
  const [response, reload] = useCall(vhost, id);
  const { data } = response;
  const state = data && [data.state, data.place, data.running_on, data.attempts.length].join();
  useEffect(() => void (state && onState(state)), [state]);
  const show = (call) => {
    const attempts = call.attempts.map((attempt, index) => ({ ...attempt, index }));
    const name = call.name ?? describeNameless(call);
    return html`<section>
        <h2>
          <${Name} value=${name} /> <${CallState} call=${call} />
        </h2>
        <${CallFacts} vhost=${vhost} call=${call} />
        ${
          !call.state &&
          call.is_complete &&
          html`<p class="quiet">It has no message and no stored result that you may read.</p>`
        }
        <${Buttons} vhost=${vhost} call=${call} onChange=${reload} />
      </section>
      ${
        attempts.length > 0 &&
        html`<section>
          <h2>Attempts</h2>
          <${Table} label="Attempts" columns=${ATTEMPT_COLUMNS} rows=${attempts}
            keyOf=${(row) => row.index} />
          ${
            call.has_earlier_attempts &&
            html`<p class="quiet">The table shows only the latest attempts.</p>`
          }
        </section>`
      }
      <${RecordSection} record=${call.record} />`;
  };
  return html`<${Loaded} response=${response}>${show}</${Loaded}>`;
}

/** The last log and the buttons of a call in a list, which doesn't know where its message is. */
export function CallActions({ vhost, id, queues }) {
  const [response, reload] = useCall(vhost, id);
  const show = (call) =>
    html`<${RecordedAttempts} attempts=${call.record.attempts.slice(-1)} />
      <${Buttons} vhost=${vhost} call=${call} queues=${queues} onChange=${reload} />`;
  return html`<${Loaded} response=${response}>${show}</${Loaded}>`;
}

/** A revocation changes the state at once, but interrupts a running task only on request. */
const isRevokedInWorker = ({ state, place }) => state === "REVOKED" && place === "worker";
const STILL_IN_WORKER = "A worker still has this call. If its task has started, it runs on.";

function Stop({ vhost, call, onChange }) {
  const run = async () => {
    await request("POST", `/tasks${encodePath(vhost, call.id)}/revoke`, { terminate: true });
    onChange();
    return "Its worker was asked to stop it.";
  };
  return html`<${DialogButton} label="Stop" ariaLabel=${`Stop ${call.name ?? call.id}`}
    title="Stop this task?" submitLabel="Stop it" isDangerous action=${run}
    text="The worker interrupts the task. What it has done so far is not undone." />`;
}

function Buttons({ vhost, call, queues, onChange }) {
  const props = { vhost, call, onChange };
  const isOpen = call.state && !call.is_over;
  const mayStillRun = isRevokedInWorker(call);
  const hasEnded =
    (call.is_over || !call.state) && (!call.place || call.state === "REVOKED") && !mayStillRun;
  const mayRerun = call.place === "failed" && call.state === "FAILURE";
  const isUnsure = !call.is_complete && !call.place;
  return html`${
    isUnsure && html`<p class="quiet">Some queues haven't been searched for its message yet.</p>`
  }
    ${mayStillRun && html`<p class="warning">${STILL_IN_WORKER}</p>`}
    <div class="buttons">
      ${call.may_revoke && mayStillRun && html`<${Stop} ...${props} />`}
      ${call.may_run_again && mayRerun && html`<${Rerun} ...${props} />`}
      ${hasEnded && html`<${CallAgain} vhost=${vhost} call=${call} queues=${queues} />`}
      ${call.may_revoke && isOpen && html`<${Revoke} ...${props} />`}
      ${call.run && html`<${RunLink} vhost=${vhost} workflow=${call.workflow} run=${call.run} />`}
    </div>`;
}

const RunLink = ({ vhost, workflow, run }) =>
  html`<p>
    It is a step of the run <${Link} to=${["workflows", vhost, workflow, run]} name=${run} />.
  </p>`;

/** Moves the kept call, so that it runs once, and is no longer among the failed calls. */
function Rerun({ vhost, call, onChange }) {
  const run = async () => {
    const apiPath = `/failed-calls${encodePath(vhost, call.queue)}/rerun`;
    const batch = await request("POST", apiPath, { id: call.id, cursor: call.rerun_cursor });
    if (!batch.changed) throw new Error(batch.skipped || "This call is not kept any more.");
    onChange();
    return withNames`The call was sent to ${call.queue} again.`;
  };
  return html`<${DialogButton} label="Run again" ariaLabel=${`Run again: ${call.name}`}
    title="Run this call again?" submitLabel="Run it again" action=${run}
    text=${[
      withNames`It leaves the failed calls, and goes to ${call.queue} once,`,
      " with its ID and arguments.",
    ]} />`;
}

/** Once a call's message is gone, only its timeline knows its queue, and whether it was a step. */
function CallAgain({ vhost, call, queues }) {
  const [steps, setSteps] = useState(null);
  useEffect(() => {
    get(`/trace${encodePath(call.id)}?${new URLSearchParams({ vhost })}`).then(
      (timeline) => setSteps(timeline.steps.filter((step) => step.id === call.id)),
      () => setSteps([]), // the operator can still type the queue
    );
  }, [vhost, call.id]);
  if (!steps || call.run) return null;
  const history = steps.map((step) => /^workflow\.([^/]+)\/(.+)$/s.exec(step.queue)).find(Boolean);
  if (history) return html`<${RunLink} vhost=${vhost} workflow=${history[1]} run=${history[2]} />`;
  const sent = steps.find((step) => step.kind === "published");
  const original = { ...call, name: call.name ?? sent?.task, queue: call.queue ?? sent?.queue };
  return (
    call.may_run_again &&
    (call.state || sent) &&
    html`<${CallTask} label="Run again" original=${original} vhost=${vhost} queues=${queues} />`
  );
}

function Revoke({ vhost, call, onChange }) {
  const run = async ({ terminate }) => {
    const apiPath = `/tasks${encodePath(vhost, call.id)}`;
    await request("POST", `${apiPath}/revoke`, { terminate: terminate === "on" });
    const { state, place, is_over: isOver } = await get(apiPath).catch(() => ({}));
    onChange();
    if (state === "REVOKED" && place !== "worker") return "The call was revoked.";
    if (state !== "REVOKED" && isOver) return "The call has ended before it could be revoked.";
    return terminate === "on"
      ? "The call was revoked, and its worker was asked to stop it."
      : "The call was revoked. If it is already running, it may still finish.";
  };
  const fields = [
    { name: "terminate", label: "Also stop the task if it is running", type: "checkbox" },
  ];
  return html`<${DialogButton} label="Revoke" ariaLabel=${`Revoke ${call.name ?? call.id}`}
    title="Revoke this call?" submitLabel="Revoke it" isDangerous action=${run} fields=${fields}
    text="No worker will start this call, including workers that start later." />`;
}
