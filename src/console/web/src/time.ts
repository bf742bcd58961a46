// Times as people type and read them, in the browser's time zone, which the server does not know.

const DAY = 86_400_000;
const UNITS: [RegExp, number][] = [
  [/^(s|secs?|seconds?)$/, 1000],
  [/^(m|mins?|minutes?)$/, 60_000],
  [/^(h|hrs?|hours?)$/, 3_600_000],
  [/^(d|days?)$/, DAY],
];

const offsetAt = (time: number): number => -new Date(time).getTimezoneOffset() * 60_000;
const clockAt = (time: number): string => new Date(time + offsetAt(time)).toISOString().slice(0, 19).replace("T", " ");

/** Whether the clock shows the same at another moment, because it is set back that day. */
function isRepeated(time: number): boolean {
  const shift = offsetAt(time - DAY) - offsetAt(time + DAY);
  return shift > 0 && [time - shift, time + shift].some((other) => clockAt(other) === clockAt(time));
}

/** Such as "2026-12-24 18:00:00", with the offset where it is needed. `parseTime` reads it. */
export function localTime(time: number): string {
  if (!isRepeated(time)) return clockAt(time);
  const offset = offsetAt(time);
  return `${clockAt(time)} ${offset < 0 ? "-" : "+"}${new Date(Math.abs(offset)).toISOString().slice(11, 16)}`;
}

/** The same, without the date if that is today's. */
export const shortTime = (time: number, now: number): string =>
  localTime(time).replace(localTime(now).slice(0, 11), "");

function parseSpan(text: string): number | undefined {
  let span = 0;
  const rest = text
    .replace(/^-|\s+ago$/g, "")
    .replace(/(\d+(?:\.\d+)?)\s*([a-z]+)\s*/g, (_, amount: string, unit: string) => {
      span += Number(amount) * (UNITS.find(([name]) => name.test(unit))?.[1] ?? Number.NaN);
      return "";
    });
  return rest === "" && span > 0 ? Math.round(span) : undefined;
}

const in24Hours = (_: string, hour: string, rest: string, half: string): string =>
  `${(Number(hour) % 12) + (half === "p" ? 12 : 0)}${rest || ":00"}`;

/** Reads "10 min ago", "1h30m", "14:30" or "2:30 PM" (today), or a date and time with an optional offset. Throws if it needs one. */
export function parseTime(typed: string, now: number): number | undefined {
  // It may mean months.
  if (/\d\s*M(?![a-zA-Z])/.test(typed)) return undefined;
  const today = clockAt(now).slice(0, 10);
  const yesterday = new Date(Date.parse(today) - DAY).toISOString().slice(0, 10);
  const text = typed
    .trim()
    .toLowerCase()
    .replace(/^today/, today)
    .replace(/^yesterday/, yesterday);
  const span = parseSpan(text);
  if (span) return now - span;
  const parts = /^(?:(\d{4}-\d\d-\d\d)(?:t|\s+))?(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)\s*(z|utc|[+-]\d\d:\d\d)?$/.exec(
    text.replace(/(?<![\d:])(0?[1-9]|1[0-2])((?::\d\d){0,2})\s*([ap])\.?m\b\.?/, in24Hours),
  );
  if (!parts) return undefined;
  const [, date = today, hour = "", rest, zone = ""] = parts;
  const time = Date.parse(`${date}T${hour.padStart(2, "0")}${rest}${zone.replace(/z|utc/, "Z")}`);
  // Date.parse takes February 30 for a day in March.
  if (Number.isNaN(time) || !new Date(date).toISOString().startsWith(date)) return undefined;
  if (zone === "" && (isRepeated(time) || new Date(time).getHours() !== Number(hour) % 24)) {
    throw new Error(`The clocks change around "${typed.trim()}". Add an offset, such as +01:00.`);
  }
  return time;
}
