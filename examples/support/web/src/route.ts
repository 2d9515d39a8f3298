// The fragment of the URL names the open conversation, so links, reloads and the back button work.
import { useSyncExternalStore } from "react";

export function useOpenConversation(): string | undefined {
  return useSyncExternalStore(subscribe, () => location.hash.slice(1)) || undefined;
}

/** Opens a new conversation. An entity needs no creation, so nothing is stored before the first message. */
export function openNewConversation(user: string) {
  location.hash = `${user}/${Date.now().toString(36)}`;
}

function subscribe(onChange: () => void) {
  addEventListener("hashchange", onChange);
  return () => removeEventListener("hashchange", onChange);
}
