// Entry point for Node.js, which has no global WebSocket before version 22.
import NodeWebSocket from "ws";
import { connect as connectWith } from "./index.js";

export * from "./index.js";

/** Returns a client at once, which connects to the gateway's base URLs at its first use. */
export const connect: typeof connectWith = (urls, options) =>
  connectWith(urls, {
    token: () => options.token(),
    freshToken: () => options.freshToken?.() ?? options.token(),
    WebSocket: options.WebSocket ?? (typeof WebSocket === "undefined" ? NodeWebSocket : WebSocket),
  });
