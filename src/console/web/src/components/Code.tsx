// Values as code. CodeMirror is the largest part of the page, so it is set up only when a value is shown.
import { deferred } from "./deferred";

const load = () => import("./CodeMirror");

export const Viewer = deferred(async () => (await load()).Viewer);
export const Editor = deferred(async () => (await load()).Editor);
export const Comparison = deferred(async () => (await load()).Comparison);
