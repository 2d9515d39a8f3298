// Actions of the operator. Each one says what it will do, waits for a confirmation, and reports its outcome.

import { isKnownToken, isUnanswered, Refused, setToken } from "./api.js";
import { $, patch } from "./dom.js";
import { button } from "./parts.js";

/** Time for which a success is shown, in milliseconds. A failure stays until it is closed. */
const SUCCESS_SHOWN_MS = 8000;

let outcomeTimer;
let isAsking = false;

/**
 * Returns the button of an action.
 *
 * `plan` returns the action, or a promise of it: its `question`, its `effect`, the text to `confirm` it, whether it
 * `isFinal`, and a function `run`, which returns a sentence about the outcome. A plan that is only a sentence says why
 * there is nothing to do.
 *
 * A plan reads the counts that its effect names, because the page may be many seconds old.
 */
export const actionButton = (text, plan, kind) => button(text, () => perform(plan), kind);

/** Closes an open question, which belongs to the page that the operator has left. */
export const withdrawQuestion = () => $("action-dialog").close("");

/** Asks for a token. Returns true if the operator has entered one. */
export async function askForToken(reason) {
  if ($("token-dialog").open) return false;

  patch($("token-reason"), reason);
  $("token-input").value = "";
  $("token-cancel").onclick = () => $("token-dialog").close("");

  const isGiven = await isConfirmed($("token-dialog"));
  const token = $("token-input").value;
  $("token-input").value = "";
  if (!isGiven) return false;

  // A mistyped token must not replace one that works.
  if (!(await isKnownToken(token))) return askForToken("The node does not know this token.");
  setToken(token);
  return true;
}

/** Uses a token that has not come through the dialog. If the dialog is open, the token is its answer. */
export function useToken(token) {
  if (!$("token-dialog").open) return setToken(token);

  $("token-input").value = token;
  $("token-dialog").close("confirm");
}

async function perform(plan) {
  // A second click must not open a second question.
  if (isAsking) return;
  isAsking = true;
  const action = await confirmed(plan);
  isAsking = false;
  if (!action) return;

  report("muted", "Waiting for the node…");
  try {
    report("good", await withToken(action.run));
  } catch (error) {
    const isUnknown = isUnanswered(error) || error.code === "unknown";
    report("bad", `${isUnknown ? "The action may have run" : "The action has failed"}: ${error.message}`);
  }
  dispatchEvent(new Event("refresh"));
}

/** Returns the action of a plan, if the operator confirms it. */
async function confirmed(plan) {
  const page = location.hash;
  try {
    const action = await withToken(plan);
    // The operator may have left the page while the plan was reading.
    if (location.hash !== page) return undefined;

    if (typeof action === "string") report("muted", action);
    else if (await confirm(action)) return action;
  } catch (error) {
    report("bad", `Nothing was changed: ${error.message}`);
  }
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
