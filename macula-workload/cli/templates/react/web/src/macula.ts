import { connect, guestToken } from "macula-client";
import { createHooks } from "macula-client/react";
import type { Api } from "./api";

// The client connects at its first use. With `sessionStorage`, each tab is another guest.
export const app = connect<Api>("/app", { token: () => guestToken(sessionStorage) });

export const { useView, useCall, usePresence, useJobOutput, useStatus } = createHooks(app);
