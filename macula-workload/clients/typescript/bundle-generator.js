// Replaces the compiled `macula-types` by one file with its libraries, so that no program depends on those at run time.
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";

const outfile = "dist/src/macula-types.js";
const { metafile } = buildSync({
  entryPoints: ["src/macula-types.ts"],
  outfile,
  bundle: true,
  minify: true,
  platform: "node",
  format: "esm",
  banner: {
    js: 'import { createRequire } from "node:module"; const require = createRequire(import.meta.url);',
  },
  metafile: true,
});

const folders = Object.keys(metafile.inputs).map(
  (path) => /^.*node_modules\/(@[^/]+\/)?[^/]+/.exec(path)?.[0],
);
const notices = [...new Set(folders)].filter(Boolean).map((folder) => {
  const { name, license } = JSON.parse(readFileSync(`${folder}/package.json`, "utf8"));
  const files = readdirSync(folder).filter((file) => /^(licen[cs]e|third-party-notices)/i.test(file));
  return [`# ${name} (${license})`, ...files.map((file) => readFileSync(`${folder}/${file}`, "utf8"))].join(
    "\n\n",
  );
});
writeFileSync("dist/src/macula-types.licenses.md", notices.join("\n\n"));
