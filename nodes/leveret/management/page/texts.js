// Numbers, sizes and times as people read them.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export const number = (value) => (value == null ? "–" : whole.format(value));
export const rate = (value) =>
  value == null ? "–" : `${value < 10 ? short.format(value) : whole.format(Math.round(value))}/s`;
export const count = (value, one, many = `${one}s`) =>
  `${number(value)} ${value === 1 ? one : many}`;

export function size(value) {
  if (value == null) return "–";
  let bytes = Number(value);
  const units = ["B", "KB", "MB", "GB", "TB"];
  let place = 0;
  for (; bytes >= 1000 && place < units.length - 1; place++) bytes /= 1000;
  return `${short.format(bytes)} ${units[place]}`;
}

export function duration(ms) {
  const s = Math.max(Math.floor(ms / 1000), 0);
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 172800) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} days`;
}

export const ago = (ms) => `${duration(Date.now() - ms)} ago`;
export const clock = (ms) => new Date(ms).toLocaleTimeString([], { hourCycle: "h23" });
export const moment = (ms) => new Date(Number(ms)).toLocaleString();

/** The client's name or address, taken from the broker's name of its connection: `… (web shop)`. */
export const nameIn = (name) => /\((.*)\)$/s.exec(name)?.[1] ?? name.split(" -> ")[0];
