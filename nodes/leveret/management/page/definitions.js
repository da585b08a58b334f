// Exports and imports definitions. An import first shows what it would change.

import { html, useState } from "./html.js";
import { get, requestText } from "./api.js";
import { ErrorMessage, Form, Table, withNames } from "./components.js";
import { formatNumber } from "./format.js";
import { parseJson, toJson } from "./values.js";

const LISTED_NAMES_MAX = 50;
const KINDS = [
  "vhosts",
  "users",
  "permissions",
  "topic_permissions",
  "policies",
  "exchanges",
  "queues",
  "bindings",
];
/** The fields that identify a definition. A binding is identified by all of its fields. */
const KEY_FIELDS = ["vhost", "name", "user"];

function definitionKey(kind, definition) {
  return toJson(
    kind === "bindings"
      ? sortKeys(definition)
      : KEY_FIELDS.map((name) => definition[name] ?? "").concat(
          kind === "topic_permissions" ? definition.exchange : [],
        ),
  );
}

/** Sort an object's keys recursively, so that equal values give the same JSON. */
function sortKeys(value) {
  if (value === null || typeof value !== "object") return value;
  if (Array.isArray(value)) return value.map(sortKeys);
  return Object.fromEntries(
    Object.keys(value)
      .sort()
      .map((name) => [name, sortKeys(value[name])]),
  );
}

const isEqual = (left, right) => toJson(sortKeys(left ?? null)) === toJson(sortKeys(right ?? null));

/** For each kind, count the new and the unchanged definitions, and list those with different settings. */
function diffDefinitions(imported, current) {
  return KINDS.filter((kind) => imported[kind]?.length).map((kind) => {
    const existing = new Map(
      (current[kind] ?? []).map((definition) => [definitionKey(kind, definition), definition]),
    );
    const row = { kind, added: 0, differing: [], unchanged: 0 };
    for (const definition of imported[kind]) {
      const old = existing.get(definitionKey(kind, definition));
      const isUnchanged =
        old &&
        Object.keys(definition).every(
          (name) => !(name in old) || isEqual(definition[name], old[name]),
        );
      if (old === undefined) row.added++;
      else if (isUnchanged) row.unchanged++;
      else row.differing.push(definition.name ?? definition.user);
    }
    return row;
  });
}

export function Definitions() {
  const [error, setError] = useState(null);
  const [file, setFile] = useState(null);
  const exportFile = async () => {
    try {
      const text = await requestText("GET", "/definitions"); // not parsed, so that the file is exactly what the API sent
      const link = document.createElement("a");
      link.href = URL.createObjectURL(new Blob([text], { type: "application/json" }));
      link.download = `definitions-${new Date().toISOString().slice(0, 10)}.json`;
      link.click();
      URL.revokeObjectURL(link.href);
      setError(null);
    } catch (failure) {
      setError(failure);
    }
  };
  const chooseFile = async (event) => {
    const [selectedFile] = event.target.files;
    setFile(null);
    setError(null);
    if (!selectedFile) return;
    try {
      const text = await selectedFile.text();
      setFile({
        name: selectedFile.name,
        text,
        rows: diffDefinitions(parseJson(text), await get("/definitions")),
      });
    } catch (failure) {
      setError(
        failure instanceof SyntaxError
          ? new Error(`${selectedFile.name} is not a JSON file: ${failure.message}`)
          : failure,
      );
    }
  };
  const importFile = async () => {
    await requestText("POST", "/definitions", file.text);
    setFile(null);
    return withNames`${file.name} was imported.`;
  };
  const columns = [
    {
      name: "Kind",
      render: (row) => row.kind.replace("vhosts", "virtual hosts").replace("_", " "),
    },
    { name: "New", isNumber: true, render: (row) => formatNumber(row.added) },
    {
      name: "Existing, with other settings",
      isLong: true,
      render: ({ differing }) =>
        html`${formatNumber(differing.length)}${differing.length > 0 && withNames`: ${differing.slice(0, LISTED_NAMES_MAX).join(", ")}${differing.length > LISTED_NAMES_MAX ? " …" : ""}`}`,
    },
    { name: "Existing, unchanged", isNumber: true, render: (row) => formatNumber(row.unchanged) },
  ];
  return html`<h1>Definitions</h1>
    <p>Save all virtual hosts, users, permissions, policies, exchanges, queues and bindings to a file, or load them from one. The format is RabbitMQ's. Messages are not included.</p>
    <${ErrorMessage} error=${error} />
    <section><h2>Export</h2><p>The file contains the hashes of all passwords, so keep it secret.</p>
      <button type="button" onClick=${exportFile}>Save the file</button></section>
    <section><h2>Import</h2>
      <label class="field"><span>A file from Leveret or RabbitMQ</span><input type="file" accept=".json,application/json" onChange=${chooseFile} /></label>
      ${
        file &&
        html`<${Form} fields=${[]} submitLabel="Import" action=${importFile}>
        ${file.rows.length ? html`<${Table} label="Definitions in the file" columns=${columns} rows=${file.rows} keyOf=${(row) => row.kind} />` : html`<p>The file contains no definitions.</p>`}
        <p class="quiet">An import deletes nothing. It replaces users, permissions and policies. Existing queues and exchanges keep their settings.</p>
      </${Form}>`
      }
    </section>`;
}
