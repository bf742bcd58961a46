// What ends a folder's name. It is a property of the store, so it holds for all views and visits.
import { signal } from "@preact/signals";
import type { Binary } from "./bytes";

const STORED = "quorate-separator";

export const separator = signal<Binary>(localStorage.getItem(STORED) ?? "/");

export function setSeparator(value: Binary): void {
  localStorage.setItem(STORED, value);
  separator.value = value;
}
