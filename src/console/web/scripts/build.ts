// Builds the page into ../dist, which the binary embeds. With --check, it fails if those files are out of date.
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { build } from "esbuild";

const root = join(import.meta.dirname, "..");
const dist = join(root, "../dist");
const read = (path: string): string => readFileSync(join(root, path), "utf8");

/** The notices of all packages that have code or fonts in the bundle. deploy/packages/materials.py reads this format. */
function notices(inputs: string[]): string {
  const folders = new Set(inputs.flatMap((path) => /^.*node_modules\/(@[^/]+\/)?[^/]+/.exec(path)?.[0] ?? []));
  const rule = "=".repeat(80);
  const texts = [...folders].sort().map((folder) => {
    const about: { name: string; version: string; license: string } = JSON.parse(read(`${folder}/package.json`));
    const file = readdirSync(join(root, folder)).find((name) => /^licen[cs]e/i.test(name));
    if (!file) throw new Error(`${folder} has no licence file`);
    return `${rule}\n${about.name} ${about.version} (${about.license})\n${rule}\n\n${read(`${folder}/${file}`).trim()}\n`;
  });
  return texts.join("\n");
}

const bundle = await build({
  absWorkingDir: root,
  entryPoints: [
    { in: "src/main.tsx", out: "app" },
    { in: "src/styles/index.css", out: "app" },
  ],
  outdir: dist,
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox128", "safari18"],
  loader: { ".woff2": "dataurl" },
  legalComments: "none",
  banner: { js: "/* Built from src/console/web. The licences are in licenses.txt. */" },
  metafile: true,
  write: false,
});
const files = new Map([
  ...bundle.outputFiles.map((file) => [basename(file.path), file.text] as const),
  ["index.html", read("src/index.html")],
  ["icon.svg", read("src/icon.svg")],
  ["licenses.txt", notices(Object.keys(bundle.metafile.inputs))],
]);

if (process.argv.includes("--check")) {
  const stale = [...files].filter(([name, text]) => read(`../dist/${name}`) !== text).map(([name]) => name);
  if (stale.length > 0) {
    console.error(`out of date in src/console/dist: ${stale.join(", ")}. Run \`npm run build\` in src/console/web`);
    process.exit(1);
  }
} else {
  mkdirSync(dist, { recursive: true });
  for (const [name, text] of files) writeFileSync(join(dist, name), text);
}
