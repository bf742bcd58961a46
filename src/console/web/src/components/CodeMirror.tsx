// CodeMirror, for reading, editing and comparing values.

import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { json } from "@codemirror/lang-json";
import { yaml } from "@codemirror/lang-yaml";
import { foldEffect, foldGutter, foldKeymap, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { MergeView, unifiedMergeView } from "@codemirror/merge";
import { search, searchKeymap } from "@codemirror/search";
import { EditorState, type Extension } from "@codemirror/state";
import { EditorView, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import type { JSX, RefObject } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { useWidth } from "../hooks";
import { bookkeeping } from "../kubernetes/bookkeeping";
import type { Draft, Language } from "../value";

const colors = HighlightStyle.define([
  { tag: [tags.propertyName, tags.definition(tags.propertyName)], color: "var(--code-name)" },
  { tag: tags.string, color: "var(--code-string)" },
  { tag: [tags.number, tags.bool, tags.null], color: "var(--code-number)" },
  { tag: [tags.punctuation, tags.comment], color: "var(--muted)" },
]);

const tint = (color: string, share: number): string => `color-mix(in srgb, var(--${color}) ${share}%, transparent)`;

const theme = EditorView.theme({
  "&": { fontSize: "12.5px", color: "var(--text)" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.65", fontVariantLigatures: "none" },
  ".cm-content": { padding: "10px 0", caretColor: "var(--text)" },
  ".cm-line": { padding: "0 14px 0 8px" },
  "&.cm-editor .cm-gutters": { background: "transparent", border: "none", color: "var(--faint)" },
  ".cm-lineNumbers .cm-gutterElement": { minWidth: "38px" },
  ".cm-foldGutter span[title^=Fold]": { opacity: "0" },
  ".cm-gutters:hover .cm-foldGutter span": { opacity: "1" },
  "&.cm-editor .cm-specialChar": { color: "var(--critical)" },
  "&.cm-editor .cm-panels": { background: "var(--sunken)", color: "var(--text)", borderColor: "var(--line)" },
  "&.cm-editor .cm-textfield, &.cm-editor .cm-button": {
    background: "var(--surface)",
    border: "1px solid var(--line-strong)",
    borderRadius: "5px",
    fontSize: "12px",
  },
  "&.cm-editor .cm-searchMatch": { background: tint("warning", 30) },
  "&.cm-editor .cm-foldPlaceholder, &.cm-editor .cm-collapsedLines": {
    background: "var(--sunken)",
    border: "none",
    color: "var(--muted)",
  },
  "&.cm-editor .cm-foldPlaceholder": { margin: "0 6px", padding: "0 6px", outline: "1px solid var(--line-strong)" },
  "&.cm-merge-a .cm-changedLine, &.cm-editor .cm-deletedChunk": { background: tint("critical", 9) },
  "&.cm-merge-b .cm-changedLine": { background: tint("good", 10) },
  "&.cm-editor.cm-merge-a .cm-changedText, &.cm-editor .cm-deletedChunk .cm-deletedText": {
    background: tint("critical", 25),
  },
  "&.cm-editor.cm-merge-b .cm-changedText": { background: tint("good", 27) },
});

function basics({ language, text }: Draft, label: string): Extension {
  // By default CodeMirror splits at CR too, and joins with LF. With one separator, all other line ends stay characters.
  const separator = text.includes("\r\n") && !/(?<!\r)\n/.test(text) ? "\r\n" : "\n";
  return [
    EditorState.lineSeparator.of(separator),
    EditorView.clipboardInputFilter.of((pasted) => pasted.replace(/\r?\n/g, separator)),
    EditorView.contentAttributes.of({ "aria-label": label }),
    language === "hex" ? [] : [lineNumbers(), EditorView.lineWrapping],
    language === "json" ? json() : language === "yaml" ? yaml() : [],
    highlightSpecialChars(),
    syntaxHighlighting(colors),
    search({ top: true }),
    keymap.of([...defaultKeymap, ...searchKeymap]),
    theme,
  ];
}

const readOnly = EditorState.readOnly.of(true);

/** CodeMirror's styles pass the content security policy only in a shadow root, where it adopts them as a sheet. */
function useShadowRoot(
  host: RefObject<HTMLElement | null>,
  create: (root: ShadowRoot) => { destroy(): void },
  inputs: unknown[],
): void {
  useLayoutEffect(() => {
    if (!host.current) return;
    const view = create(host.current.shadowRoot ?? host.current.attachShadow({ mode: "open" }));
    return () => view.destroy();
  }, inputs);
}

export function Viewer({ value }: { value: Draft }): JSX.Element {
  const host = useRef<HTMLDivElement>(null);
  const extensions = (): Extension => [basics(value, "Value"), readOnly, foldGutter(), keymap.of(foldKeymap)];
  const create = (root: ShadowRoot): EditorView => {
    const view = new EditorView({ root, parent: root, doc: value.text, extensions: extensions() });
    if (value.language === "yaml")
      view.dispatch({ effects: bookkeeping(value.text).map((range) => foldEffect.of(range)) });
    return view;
  };
  useShadowRoot(host, create, [value.text, value.language]);
  return <div class="code" ref={host} />;
}

/** It keeps its focus, also when `value` is replaced by another text than the one that was typed. */
export function Editor(props: { value: Draft; onChange: (text: string) => void; onSave: () => void }): JSX.Element {
  const { text, language } = props.value;
  const host = useRef<HTMLDivElement>(null);
  const shown = useRef<{ view: EditorView; language: Language } | null>(null);
  const latest = useRef(props);
  latest.current = props;
  const save = (): boolean => {
    latest.current.onSave();
    return true;
  };
  const state = (): EditorState =>
    EditorState.create({
      doc: text,
      extensions: [
        keymap.of([{ key: "Mod-s", run: save }, ...historyKeymap]),
        basics(props.value, "Value"),
        history(),
        EditorView.theme({ ".cm-content": { minHeight: "200px" } }),
        EditorView.updateListener.of((update) => update.docChanged && latest.current.onChange(update.state.sliceDoc())),
      ],
    });
  const create = (root: ShadowRoot): EditorView => {
    shown.current = { view: new EditorView({ root, parent: root, state: state() }), language };
    return shown.current.view;
  };
  useShadowRoot(host, create, []);
  useLayoutEffect(() => {
    const old = shown.current;
    if (!old || (old.language === language && old.view.state.sliceDoc() === text)) return;
    old.view.setState(state());
    old.language = language;
  }, [text, language]);
  return <div class="code" ref={host} />;
}

/** Side by side, or one above the other where there is no room. */
export function Comparison(props: { before: Draft; after: Draft; labels: [string, string] }): JSX.Element {
  const { before, after, labels } = props;
  const host = useRef<HTMLDivElement>(null);
  const width = useWidth(host);
  const narrow = width > 0 && width < 560;
  const options = { collapseUnchanged: { margin: 4, minSize: 8 }, diffConfig: { scanLimit: 5000, timeout: 500 } };
  const side = (value: Draft, label: string) => ({ doc: value.text, extensions: [basics(value, label), readOnly] });
  const create = (root: ShadowRoot): { destroy(): void } => {
    const [a, b] = [side(before, labels[0]), side(after, labels[1])];
    if (!narrow) return new MergeView({ root, parent: root, a, b, ...options });
    const unified = unifiedMergeView({ original: EditorState.create(a).doc, mergeControls: false, ...options });
    return new EditorView({ root, parent: root, doc: b.doc, extensions: [b.extensions, unified] });
  };
  useShadowRoot(host, create, [before.text, after.text, narrow]);
  return (
    <div class="comparison">
      <div class="comparison-head">
        <span class="before">{labels[0]}</span>
        <span class="after">{labels[1]}</span>
      </div>
      <div class="code" ref={host} />
    </div>
  );
}
