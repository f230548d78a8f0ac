// What is shown before the pages: the login form, or why the node cannot serve them yet.

import { explain } from "./dialog.js";
import { h, patch } from "./dom.js";
import { Entered, folded, input } from "./fields.js";
import { logInWithPassword, logInWithToken } from "./session.js";
import { beginSignOn, listIssuers } from "./sign-on.js";
import { button, notice } from "./widgets.js";

/** @import { Child } from "./dom.js" */

export const brand = () =>
  h("div", { class: "brand" }, h("img", { src: "console/icon.svg", alt: "", width: 30, height: 30 }), "Skein");

/** @type {(onDone: () => Promise<void>, note: string, tone?: "accent" | "bad") => void} */
export function showLogin(onDone, note, tone = "accent") {
  const problem = h("div", { role: "alert" }, note && notice(tone, note));
  /** @type {(error: unknown) => void} */
  const showProblem = (error) => patch(problem, notice("bad", explain(error)));
  /** @type {(logIn: (entered: Entered) => Promise<void>, ...content: Child[]) => HTMLElement} */
  const form = (logIn, ...content) => {
    /** @type {(event: Event) => Promise<void>} */
    const onsubmit = async (event) => {
      event.preventDefault();
      if (element.ariaBusy) return;
      element.ariaBusy = "true";
      try {
        await logIn(new Entered(event));
        await onDone();
      } catch (error) {
        showProblem(error);
      }
      element.ariaBusy = null;
    };
    const element = h("form", { class: "stack", onsubmit }, content);
    return element;
  };
  frame("Log in",
    !isSecureContext && notice("warn", "This connection is not encrypted. Others on the network can read a password."),
    signOnButtons(showProblem),
    form((entered) => logInWithPassword(entered.exact("user"), entered.exact("password")),
      input("User", "user", { required: true, autocomplete: "username", autocapitalize: "none" }),
      input("Password", "password", { required: true, type: "password", autocomplete: "current-password" }),
      h("button", { class: "button primary" }, "Log in")),
    folded("Use a token instead", form((entered) => logInWithToken(entered.text("token")),
      input("API token or JWT", "token", { required: true, type: "password" }),
      h("button", { class: "button" }, "Log in with the token"))),
    problem);
  document.querySelector("input")?.focus();
}

/** @type {(onError: (error: unknown) => void) => HTMLElement} */
function signOnButtons(onError) {
  const buttons = h("div", { class: "stack sign-on" });
  listIssuers().then((issuers) => patch(buttons, issuers.map((issuer) => {
    const label = `Log in with ${issuer.label || new URL(issuer.url).hostname}`;
    return button(label, () => beginSignOn(issuer).catch(onError), "primary");
  })), onError);
  return buttons;
}

/** @type {(reason: string) => void} */
export const showWaiting = (reason) => frame("Waiting for the node", notice("warn", `${reason}. Trying again…`));

/** @type {(title: string, ...content: Child[]) => void} */
function frame(title, ...content) {
  document.title = `${title} · Skein`;
  document.body.replaceChildren(
    h("main", { class: "login" }, h("div", { class: "card stack" }, brand(), h("h1", {}, title), content)));
}
