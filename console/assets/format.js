// Formats quantities. A value that the API does not know is "unknown", never 0.

const orUnknown = (format) => (value) => (Number.isFinite(value) ? format(value) : "unknown");

function scaled(value, base, units) {
  let index = 0;
  for (; value >= base && index < units.length - 1; index++) value /= base;
  return `${Number(value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0))}${units[index]}`;
}

export const bytes = orUnknown((n) =>
  scaled(n, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"]),
);
export const throughput = orUnknown((n) => scaled(n, 1000, [" B/s", " kB/s", " MB/s", " GB/s", " TB/s"]));
export const number = orUnknown((n) => scaled(n, 1000, ["", "k", "M", "G"]));
export const latency = orUnknown((us) => scaled(us, 1000, [" \u00b5s", " ms", " s"]));
export const ratio = orUnknown((n) => `${n.toFixed(2)}x`);

export const duration = orUnknown((ms) => {
  const seconds = Math.round(ms / 1000);
  const units = [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
    [1, "s"],
  ];
  if (seconds < 60) return `${seconds} s`;
  const [[major, majorName], [minor, minorName]] = units.filter(([length]) => length <= seconds);
  const rest = Math.floor((seconds % major) / minor);
  return `${Math.floor(seconds / major)} ${majorName}${rest ? ` ${rest} ${minorName}` : ""}`;
});

const pad = (n) => String(n).padStart(2, "0");

/** Formats the time of day in the browser's time zone. */
export const clock = orUnknown((ms) => new Date(ms).toTimeString().slice(0, 8));

export const time = orUnknown((ms) => {
  const date = new Date(ms);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${clock(ms)}`;
});

/** Joins names, and abbreviates a long list. */
export function names(all, max = 10) {
  return all.slice(0, max).join(", ") + (all.length > max ? ` and ${all.length - max} more` : "");
}

export const count = (n, noun) => `${n.toLocaleString("en")} ${noun}${n === 1 ? "" : "s"}`;
export const words = (identifier) => identifier.replaceAll("_", " ");

export const policy = (group) =>
  group.erasure_code ? `erasure code ${group.erasure_code}` : count(group.replicas, "replica");

export function limits({ iops_max: iops, bandwidth_max_bytes: bandwidth } = {}) {
  return [iops && `${number(iops)} IOPS`, bandwidth && `${bytes(bandwidth)}/s`].filter(Boolean).join(", ") || "none";
}

/** Joins the words of a command so that it is safe to paste into a POSIX shell. */
export const commandLine = (command) =>
  command.map((word) => (/^[\w./:@=,+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
