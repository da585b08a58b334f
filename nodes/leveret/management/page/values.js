// Handles values that clients supply: renders them only as text, and keeps large integers exact.

/** Characters that move, reverse or hide text. Those that join emojis are excluded. */
const HIDDEN_CHARACTERS =
  /(?![\n\t]|(?<=[\p{ExtPict}\p{EMod}]\ufe0f?)[\ufe0f\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{DI}]/gu;

const toEscapes = (characters) =>
  characters
    .split("")
    .map((unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`)
    .join("");

/** Replace hidden characters with escapes such as `\u202e`. */
export const escapeHidden = (text) => text.replace(HIDDEN_CHARACTERS, toEscapes);

/** Split text into `[text, isHidden]` segments. Each hidden character gets its own segment. */
export function splitHidden(text) {
  const segments = [];
  let end = 0;
  for (const match of text.matchAll(HIDDEN_CHARACTERS)) {
    if (match.index > end) segments.push([text.slice(end, match.index), false]);
    segments.push([match[0], true]);
    end = match.index + match[0].length;
  }
  if (end < text.length) segments.push([text.slice(end), false]);
  return segments;
}

/** Convert any value to text. Values other than strings become JSON. */
export const toText = (value) =>
  value == null ? "" : typeof value === "string" ? value : toJson(value);

/** Parse JSON. Integers that JavaScript would round become BigInts. */
export const parseJson = (json) =>
  JSON.parse(json, (_, value, { source } = {}) =>
    typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source)
      ? BigInt(source)
      : value,
  );

/** Serialize a value as JSON, including BigInts, and escape hidden characters. */
export const toJson = (value, indent) =>
  escapeHidden(
    JSON.stringify(
      value,
      (_, item) => (typeof item === "bigint" ? JSON.rawJSON(String(item)) : item),
      indent,
    ),
  );
