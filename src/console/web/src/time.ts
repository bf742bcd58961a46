// Times as people type and read them, in the browser's time zone, which the server does not know.

const UNITS: [RegExp, number][] = [
  [/^(s|secs?|seconds?)$/, 1000],
  [/^(m|mins?|minutes?)$/, 60_000],
  [/^(h|hrs?|hours?)$/, 3_600_000],
  [/^(d|days?)$/, 86_400_000],
];

/** Such as "2026-12-24 18:00:00". `parseTime` reads it. */
export function localTime(time: number): string {
  const shifted = new Date(time - new Date(time).getTimezoneOffset() * 60_000);
  return shifted.toISOString().slice(0, 19).replace("T", " ");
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

/** Reads "10 min ago", "1h30m", "14:30" (today), or a date and time with an optional offset. */
export function parseTime(typed: string, now: number): number | undefined {
  const text = typed.trim().toLowerCase();
  const span = parseSpan(text);
  if (span) return now - span;
  const parts = /^(?:(\d{4}-\d\d-\d\d)(?:t|\s+))?(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)\s*(z|utc|[+-]\d\d:\d\d)?$/.exec(
    text,
  );
  if (!parts) return undefined;
  const [, date = localTime(now).slice(0, 10), hour = "", rest, zone = ""] = parts;
  const time = Date.parse(`${date}T${hour.padStart(2, "0")}${rest}${zone.replace(/z|utc/, "Z")}`);
  // Date.parse takes February 30 for a day in March.
  return Number.isNaN(time) || !new Date(date).toISOString().startsWith(date) ? undefined : time;
}
