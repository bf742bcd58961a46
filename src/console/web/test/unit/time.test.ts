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
    "2026-12-24 09:00:00",
    "2026-12-24T08:00:00.000Z",
    "2026-12-24 10:00:00 +02:00",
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
    "1h30",
    "1,5h",
    "25:00",
    "9:00 pm",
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
