import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";

export default defineConfig({
  plugins: [react()],
  // Without `changeOrigin`, the gateway sees the page as one of its own host.
  server: { proxy: { "/app": { target: "http://127.0.0.1:8080", ws: true } } },
});
