// The parts of an object's YAML that tools write for themselves, and that push `spec` off the screen.

const METADATA = /^metadata:(?:\n .*|\n(?=\n))+/m;
const BLOCKS =
  /^( {2}managedFields:)(?:\n {2}[- ] .*)+|^( {4}kubectl\.kubernetes\.io\/last-applied-configuration:).*(?:\n {6}.*)*/gm;

/** Returns the places of their values, in order. */
export function bookkeeping(yaml: string): { from: number; to: number }[] {
  const metadata = METADATA.exec(yaml);
  if (!metadata) return [];
  return [...metadata[0].matchAll(BLOCKS)].map((block) => {
    const start = metadata.index + block.index;
    return { from: start + (block[1] ?? block[2] ?? "").length, to: start + block[0].length };
  });
}

export const withoutBookkeeping = (yaml: string): string =>
  bookkeeping(yaml).reduceRight((text, { from, to }) => `${text.slice(0, from)} …${text.slice(to)}`, yaml);
