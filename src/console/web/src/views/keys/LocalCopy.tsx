// Without a quorum, keys can still be read from the copy of the member that answers.
import { effect, signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { Notice } from "../../components/states";
import { leaderless } from "../cluster/samples";

export const readsLocally = signal(false);

effect(() => {
  if (!leaderless.value) readsLocally.value = false;
});

export const readRoute = <R extends "ls" | "get" | "search">(route: R): R | `local/${R}` =>
  readsLocally.value ? `local/${route}` : route;

export function LocalCopy(): ComponentChildren {
  if (readsLocally.value) {
    return (
      <Notice tone="warning" title="This is one member's own copy">
        It may lack the latest writes. The view is current again when the cluster has a leader.
      </Notice>
    );
  }
  const accept = (): void => {
    readsLocally.value = true;
  };
  return (
    leaderless.value && (
      <Notice
        tone="critical"
        title="The cluster has no leader"
        action={
          <button type="button" class="button" onClick={accept}>
            Read the member's own copy
          </button>
        }
      >
        Current keys cannot be read without a quorum.
      </Notice>
    )
  );
}
