// Polls the cluster in every view, so that the charts have a past when they are opened.
import { computed, signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import type { Cluster, Member } from "../../api";
import { call, Failure } from "../../client";

const KEPT_MS = 15 * 60_000;

/** Oldest first. */
export const samples = signal<Cluster[]>([]);
export const leaderless = computed(() => samples.value.at(-1)?.leader === null);
/** Why the last poll has failed. */
export const pollError = signal<Failure | null>(null);

export function usePolling(milliseconds: number): void {
  useEffect(() => {
    const abort = new AbortController();
    let timer: ReturnType<typeof setTimeout>;
    const poll = async (): Promise<void> => {
      try {
        if (!document.hidden) {
          const sample = await call("cluster", {}, abort.signal);
          samples.value = [...samples.value.filter((old) => old.time > sample.time - KEPT_MS), sample];
          pollError.value = null;
        }
      } catch (error) {
        if (!abort.signal.aborted) pollError.value = Failure.from(error);
      }
      if (!abort.signal.aborted) timer = setTimeout(poll, milliseconds);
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
  if (pollError.value) return { tone: "critical", label: "No answer" };
  if (!cluster) return { tone: "neutral", label: "Connecting" };
  const worst = cluster.problems[0]?.severity;
  // Some problems that refute no claim show only in a member's metrics.
  const isProved = cluster.health.verdict === "proved" && cluster.members.every(({ metrics }) => metrics);
  if (!worst && !isProved) return { tone: "neutral", label: "Partly checked" };
  if (!worst) return { tone: "good", label: "Healthy" };
  return { tone: worst, label: worst === "critical" ? "Critical" : "Needs attention" };
}

/** A member that has never started has no name. */
export const nameOf = (member: Member): string => member.name || member.id;
