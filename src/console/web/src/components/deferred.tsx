import { signal } from "@preact/signals";
import type { FunctionComponent } from "preact";

/** A component whose module is evaluated at its first use, not before the page's first paint. */
export function deferred<Props extends object>(
  load: () => Promise<FunctionComponent<Props>>,
): FunctionComponent<Props> {
  const loaded = signal<FunctionComponent<Props> | null>(null);
  return (props) => {
    const Component = loaded.value;
    if (Component) return <Component {...props} />;
    void load().then((component) => {
      loaded.value = component;
    });
    return null;
  };
}
