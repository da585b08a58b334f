// Adds and changes objects, without overwriting anything that the user hasn't seen.

import { get, request } from "./api.js";
import { toJson } from "./values.js";

const PRECONDITION_FAILED = 412;

/** Return a name without the spaces around it. */
export function trimName(name) {
  if (!name.trim()) throw new Error("Please enter a name.");
  return name.trim();
}

/** Create an object unless it exists, and return whether it was created. */
export async function createIfMissing(apiPath, body) {
  try {
    await request("PUT", apiPath, body, { "if-none-match": "*" });
    return true;
  } catch (error) {
    if (error.status !== PRECONDITION_FAILED) throw error;
    return false;
  }
}

/** Create an object, or fail if it exists. `title` names it in the error. */
export async function create(title, apiPath, body) {
  if (!(await createIfMissing(apiPath, body))) throw existsError(title);
}

export const existsError = (title) => new Error(`${title} exists already. Nothing was changed.`);

/** Fail unless `current` still has the fields of `shown`. */
export function checkUnchanged(shown, current) {
  if (Object.keys(shown).every((name) => toJson(shown[name]) === toJson(current?.[name] ?? null)))
    return;
  throw new Error("Somebody has changed this in the meantime. Please cancel, and look again.");
}

/** Replace an object, or fail if it differs from the one that the dialog was opened for. */
export async function replace(apiPath, shown, body) {
  checkUnchanged(shown, await get(apiPath));
  await request("PUT", apiPath, body);
}
