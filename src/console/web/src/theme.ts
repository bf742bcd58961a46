import { effect, signal } from "@preact/signals";

const STORED = "quorate-theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const wanted = (): boolean => (localStorage.getItem(STORED) ?? (system.matches ? "dark" : "light")) === "dark";

export const dark = signal(wanted());

system.addEventListener("change", () => {
  dark.value = wanted();
});
effect(() => {
  document.documentElement.style.colorScheme = dark.value ? "dark" : "light";
});

/** Choosing what the system has makes the page follow the system again. */
export function toggleTheme(): void {
  dark.value = !dark.value;
  if (dark.value === system.matches) localStorage.removeItem(STORED);
  else localStorage.setItem(STORED, dark.value ? "dark" : "light");
}
