import { signal } from "@preact/signals";
import { href, type LinkParams, parseRoute, type View } from "./url";

export const route = signal(parseRoute(location.hash));

addEventListener("hashchange", () => {
  route.value = parseRoute(location.hash);
});

export function navigate(view: View, params: LinkParams = {}): void {
  location.hash = href(view, params);
}
