// Numbers for people. The locale is fixed, because the page is in English and its revisions get pasted into commands.

/** For integers. The first `toLocaleString` of a page would load the locale's data, and delay its first rows. */
export const count = (n: number): string => String(n).replace(/\B(?=(\d{3})+$)/g, ",");
export const plural = (n: number, noun: string): string => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/** At most three significant digits, but all digits before the point. */
const short = (n: number): string => (n >= 100 ? count(Math.round(n)) : String(Number(n.toPrecision(n < 1 ? 2 : 3))));

export function size(bytes: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  return `${short(bytes / 1024 ** power)} ${units[power]}`;
}

export const rate = (perSecond: number): string => (perSecond >= 1e4 ? `${short(perSecond / 1e3)}k` : short(perSecond));
export const latency = (seconds: number): string =>
  seconds >= 1 ? `${short(seconds)} s` : `${short(seconds * 1e3)} ms`;

export function percent(share: number): string {
  return share > 0 && share < 0.001 ? "< 0.1%" : `${Number((share * 100).toFixed(share < 0.1 ? 1 : 0))}%`;
}

export function duration(seconds: number): string {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return plural(Math.round(seconds / 86_400), "day");
}

export const clock = (milliseconds: number): string => new Date(milliseconds).toLocaleTimeString("en-GB");

/** The codes and names of layers that precede a server's message, and the place in the page's own JSON that follows it. */
const TECHNICAL =
  /^(?:localhost:0: )?(?:rpc error: code = \w+ desc = |(?:\S+: )?[A-Z]\w+: (?=etcdserver: ))?(?:(?:etcdserver|mvcc|auth): )*| at line \d+ column \d+$/g;

/** A server's message as a sentence. */
export function sentence(message: string): string {
  const text = message.replace(TECHNICAL, "").replace(/^(\S+): connection: .*/s, "the connection to $1 was lost");
  return /^\w+:\/\//.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);
}
