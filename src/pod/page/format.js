// Formatting of amounts, durations and names, in the same forms as `quotum status`.

const MINUTE_MS = 60000;

const grouped = (value) => value.toLocaleString("en");
const plural = (count, noun) => `${grouped(count)} ${noun}${count === 1 ? "" : "s"}`;
const words = (name) => name.replaceAll("_", " ");
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// From a million on, a number has up to three digits. It is rounded down, so that a limit never looks spent too early.
function abbreviated(value) {
  const [unit, name] = [[1e12, "T"], [1e9, "B"], [1e6, "M"]].find(([unit]) => value >= unit) ?? [];
  if (!unit) return grouped(value);
  const step = 10 ** (String(Math.floor(value)).length - 3);
  return `${Math.floor(value / step) * step / unit}${name}`;
}

// Only amounts below a dollar show fractions of a cent. Others are rounded down.
function dollars(value) {
  const shown = value < 1 ? value : Math.floor(Math.round(value * 1e6) / 1e4) / 100;
  return shown.toLocaleString("en", { style: "currency", currency: "USD", maximumFractionDigits: value < 0.01 ? 6 : 4 });
}

const amount = (value, unit) => (unit === "usd" ? dollars(value) : abbreviated(value));
const exactAmount = (value, unit) =>
  (unit === "usd" ? value.toLocaleString("en", { style: "currency", currency: "USD", maximumFractionDigits: 6 }) : grouped(value));

// The small addition keeps floating-point error from rounding an exact percentage down.
const percent = (used, limit) => (limit > 0 ? Math.floor(used * 100 / limit + 1e-9) : 100);

function duration(ms) {
  const seconds = Math.max(0, ms) / 1000;
  if (seconds < 10) return `${Math.floor(seconds * 10) / 10} s`;
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds >= 172800) return `${Math.floor(seconds / 86400)} days`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

const timeOfDay = (unixMs) => new Date(unixMs).toISOString().slice(11, 16);
const dateAndTime = (unixMs) => `${new Date(unixMs).toISOString().slice(0, 10)} ${timeOfDay(unixMs)} UTC`;

function windowName(seconds) {
  if (seconds === 86400) return "day";
  if (seconds === 3600) return "hour";
  const units = [[86400, "d"], [3600, "h"], [60, "m"]];
  const [unit, name] = units.find(([unit]) => seconds > 60 && seconds % unit === 0) ?? [1, "s"];
  return `${seconds / unit}${name}`;
}

// Rewrites a quota's description: `100000000 tokens per 2592000s` becomes `100M tokens per 30d`.
function readableQuota(quota) {
  const readable = (word) => {
    if (/^\d+$/.test(word)) return abbreviated(Number(word));
    if (/^\$\d+\.\d+$/.test(word)) return dollars(Number(word.slice(1)));
    return /^\d+s$/.test(word) ? windowName(parseInt(word, 10)) : word.replace("_tokens", " tokens");
  };
  return quota.split(" ").map(readable).join(" ");
}

// Control characters could reorder the text around them, so they are shown as escapes.
const visible = (text) => text.replace(/[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);
