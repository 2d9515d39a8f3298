import { fileURLToPath } from "node:url";
import { defineConfig } from "vite";

// The example takes the client from its sources in this checkout. Your project installs the package `macula-client`.
const client = fileURLToPath(new URL("../../../macula-workload/clients/typescript/src", import.meta.url));

export default defineConfig({
  resolve: {
    alias: { "macula-client/react": `${client}/react.ts`, "macula-client": `${client}/index.ts` },
    dedupe: ["react", "json-schema-to-typescript"],
  },
  // `page.rs` serves the files by these names, so each build replaces the files of the one before.
  build: {
    emptyOutDir: false,
    rolldownOptions: { output: { entryFileNames: "[name].js", assetFileNames: "[name][extname]" } },
  },
  server: { proxy: { "/app": { target: "http://127.0.0.1:8080", ws: true } } },
});
