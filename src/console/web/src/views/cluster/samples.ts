// Polls the cluster in every view, so that the charts have a past when they are opened.
import { computed, signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import type { Cluster, Member } from "../../api";
import { call, Failure } from "../../client";
import { silent } from "../../request";

const KEPT_MS = 15 * 60_000;
/** A poll takes a few seconds if members are down. */
const OVERDUE_MS = 15_000;

/** Oldest first. */
export const samples = signal<Cluster[]>([]);
export const leaderless = computed(() => samples.value.at(-1)?.leader === null);
/** Why the last poll has failed. */
export const pollError = signal<Failure | null>(null);

/** A poll is overdue, or was left out because the tab was hidden. */
const unchecked = signal(false);
/** The newest sample may no longer be true. */
export const outdated = computed(() => silent.value || pollError.value !== null || unchecked.value);

const lapse = (): void => {
  unchecked.value = true;
};

export function usePolling(milliseconds: number): void {
  // No poll runs while the page shows the login.
  useEffect(() => lapse, []);
  useEffect(() => {
    const abort = new AbortController();
    let timer: ReturnType<typeof setTimeout>;
    const poll = async (): Promise<void> => {
      if (document.hidden) {
        lapse();
        document.addEventListener("visibilitychange", poll, { once: true, signal: abort.signal });
        return;
      }
      timer = setTimeout(lapse, OVERDUE_MS);
      const sample = await call("cluster", {}, abort.signal).catch(Failure.from);
      if (abort.signal.aborted) return;
      pollError.value = sample instanceof Failure ? sample : null;
      if (!(sample instanceof Failure)) {
        samples.value = [...samples.value.filter((old) => old.time > sample.time - KEPT_MS), sample];
        unchecked.value = false;
      }
      clearTimeout(timer);
      timer = setTimeout(poll, milliseconds);
    };
    void poll();
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [milliseconds]);
}

export function health(): { tone: "good" | "warning" | "critical" | "neutral"; label: string } {
  const cluster = samples.value.at(-1);
  if (silent.value || pollError.value) return { tone: "critical", label: "No answer" };
  if (!cluster) return { tone: "neutral", label: "Connecting" };
  if (unchecked.value) return { tone: "neutral", label: "Checking" };
  const worst = cluster.problems[0]?.severity;
  // Some problems that refute no claim show only in a member's metrics.
  const isProved = cluster.health.verdict === "proved" && cluster.members.every(({ metrics }) => metrics);
  if (!worst && !isProved) return { tone: "neutral", label: "Partly checked" };
  if (!worst) return { tone: "good", label: "Healthy" };
  return { tone: worst, label: worst === "critical" ? "Critical" : "Needs attention" };
}

/** A member that has never started has no name. */
export const nameOf = (member: Member): string => member.name || member.id;
