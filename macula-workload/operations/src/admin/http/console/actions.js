// Actions of the operator. Each one says what it will do, waits for a confirmation, and reports its outcome.

import { Refused, setToken } from "./api.js";
import { $, patch } from "./dom.js";
import { button } from "./parts.js";

/** Time for which a success is shown, in milliseconds. A failure stays until it is closed. */
const SUCCESS_SHOWN_MS = 8000;

let outcomeTimer;

/**
 * Returns the button of an action.
 *
 * `plan` returns the action, or a promise of it: its `question`, its `effect`, the text to `confirm` it, whether it
 * `isFinal`, and a function `run`, which returns a sentence about the outcome. A plan that is only a sentence says why
 * there is nothing to do.
 */
export const actionButton = (text, plan, kind) => button(text, () => perform(plan), kind);

/** Asks for a token. Returns true if the operator has entered one. */
export async function askForToken(reason) {
  patch($("token-reason"), reason);
  $("token-input").value = "";
  $("token-cancel").onclick = () => $("token-dialog").close("");

  const isGiven = await isConfirmed($("token-dialog"));
  if (isGiven) setToken($("token-input").value);
  $("token-input").value = "";
  return isGiven;
}

async function perform(plan) {
  try {
    const action = await withToken(plan);
    if (typeof action === "string") return report("muted", action);
    if (!(await confirm(action))) return;

    report("muted", "Waiting for the node…");
    report("good", await withToken(action.run));
  } catch (error) {
    // `fetch` fails with a `TypeError` if no response arrives.
    const isUnknown = error instanceof TypeError;
    report("bad", isUnknown ? "The node has not responded. The action may have run." : `The action has failed: ${error.message}`);
  }
  dispatchEvent(new Event("refresh"));
}

/** Makes a request, and repeats it with each other token that the operator enters. A refused token has changed nothing. */
async function withToken(request) {
  for (;;) {
    try {
      return await request();
    } catch (error) {
      const needsToken = error instanceof Refused && error.needsToken;
      if (!needsToken || !(await askForToken(`The node has refused this action: ${error.message}`))) throw error;
    }
  }
}

function confirm({ question, effect, confirm: text, isFinal }) {
  // The plan of a second click may arrive while the dialog shows that of the first.
  if ($("action-dialog").open) return false;

  patch($("action-title"), question);
  patch($("action-effect"), effect);
  patch($("action-confirm"), text);
  $("action-confirm").className = isFinal ? "primary danger" : "primary";
  return isConfirmed($("action-dialog"));
}

function isConfirmed(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "confirm"), { once: true });
  });
}

function report(tone, text) {
  const close = () => patch($("outcome"), []);
  $("outcome").className = `outcome ${tone}`;
  patch($("outcome"), [text, button("Close", close)]);

  clearTimeout(outcomeTimer);
  if (tone === "good") outcomeTimer = setTimeout(close, SUCCESS_SHOWN_MS);
}
