export function parses(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Whether the text is a JSON object or array. A bare number or word is better shown as text. */
export const isJson = (text: string): boolean => /^\s*[[{]/.test(text) && parses(text);

/** Deeper levels are indented no further, or a value of many brackets would grow with the square of its size. */
const MAX_INDENT = 40;

/** Indents valid JSON. It moves only white space: parsing would round large numbers, and drop repeated names. */
export function indentJson(text: string): string {
  let depth = 0;
  const newline = (): string => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token.startsWith('"')) return token;
    if (token === ",") return `,${newline()}`;
    if (token === ":") return ": ";
    if (token === "{" || token === "[") {
      depth++;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth--;
      return newline() + token;
    }
    return token.replace(/\s/g, "");
  });
}

/** Parses JSON, and keeps integers beyond 2^53 exact where the browser tells their digits. */
export function parseExact(text: string): unknown {
  return JSON.parse(text, (_, value: unknown, context?: { source?: string }) => {
    const digits = context?.source ?? "";
    return typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(digits) ? BigInt(digits) : value;
  });
}

export const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value);

/** Removes the white space between the tokens of valid JSON. */
export const compactJson = (text: string): string => text.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|\s+/g, "$1");
