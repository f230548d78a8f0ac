// Starts the console: with the login form where one is needed, otherwise with the pages.

import { closeDialogs, explain } from "./dialog.js";
import { ApiError, caller } from "./http.js";
import { showLogin, showWaiting } from "./login.js";
import { describe, forget, logOut, resume } from "./session.js";
import { applyTheme, showShell } from "./shell.js";

const RETRY_MS = 2000;

let running = new AbortController();

applyTheme();
resume().then(start, (/** @type {unknown} */ error) => {
  forget();
  showLogin(start, explain(error), "bad");
});

async function start() {
  try {
    await describe();
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) return askForLogin();
    showWaiting(explain(error));
    setTimeout(start, RETRY_MS);
    return;
  }
  running = new AbortController();
  caller.onRefused = askForLogin;
  showShell(running.signal, async () => {
    stop();
    const isRevoked = await logOut();
    showLogin(start, isRevoked ? "" : "The session's token could not be revoked. It expires within 8 hours.");
  });
}

function askForLogin() {
  const note = caller.authorization && "Your session has ended. Log in again.";
  stop();
  forget();
  showLogin(start, note);
}

/** Ends all polling: calls with bad credentials would get the user's address throttled. */
function stop() {
  running.abort();
  caller.onRefused = () => {};
  closeDialogs();
}
