import assert from "node:assert/strict";
import { test } from "node:test";
import { localTime, parseTime, shortTime } from "../../src/time";

process.env.TZ = "Europe/Berlin";
const NOW = Date.parse("2026-12-24T08:10:00Z");

test("a time is read as people write it, in the local zone", () => {
  for (const text of [
    "10m",
    "-10m",
    " 10 Minutes ago ",
    "9m60s",
    "9:00",
    "today 9:00",
    "yesterday 23:00 -09:00",
    "2026-12-24 09:00:00",
    "2026-12-24T08:00:00.000Z",
    "2026-12-24 10:00:00 +02:00",
    "9:00 AM",
    "today 9 a.m.",
    "12:00 pm +04:00",
    "2026-12-24 12:00:00am -08:00",
    "6:00\u202fPM +10:00",
  ]) {
    assert.equal(parseTime(text, NOW), NOW - 600_000, text);
  }
});

test("what is no time is not guessed at", () => {
  for (const text of [
    "",
    "0",
    "10 months ago",
    "10ms",
    "1M ago",
    "1h30",
    "1,5h",
    "25:00",
    "13:00 pm",
    "0:30 am",
    "2026-02-30 09:00",
    "2026-13-01 09:00",
    "01/02/2026",
  ]) {
    assert.equal(parseTime(text, NOW), undefined, text);
  }
});

test("a time is shown with the offset of its own day", () => {
  const summer = Date.parse("2026-07-01T22:30:00Z");
  assert.deepEqual([shortTime(NOW, NOW), shortTime(summer, NOW)], ["09:10:00", "2026-07-02 00:30:00"]);
  assert.equal(parseTime(localTime(summer), NOW), summer);
});

test("a time needs its offset while the clocks change", () => {
  for (const text of ["2026-10-25 02:30", "2026-03-29 02:30"])
    assert.throws(() => parseTime(text, NOW), /Add an offset/);
  for (const time of ["2026-10-25T00:30Z", "2026-10-25T01:30Z", "2026-10-25T02:00Z"].map(Date.parse)) {
    assert.equal(parseTime(localTime(time), NOW), time);
  }
});
