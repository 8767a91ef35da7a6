// The script of the console. It is optional: every page but the upload of a snapshot works without it.
"use strict";

const POLL_MS = 1500;
const POLL_TIMEOUT_MS = 8000;

const one = (selector, root = document) => root.querySelector(selector);
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const parse = async (response) => new DOMParser().parseFromString(await response.text(), "text/html");

// Shows the buttons that copy the text of an element.
function addCopyButtons() {
  for (const button of all("[data-copy]")) {
    // Browsers have no clipboard on a page without TLS, except on localhost.
    button.hidden = !navigator.clipboard;
    button.setAttribute("aria-live", "polite");
    const label = button.ariaLabel;
    button.onclick = async () => {
      const text = document.getElementById(button.dataset.copy).textContent;
      button.textContent = await navigator.clipboard.writeText(text).then(() => "Copied", () => "Not copied");
      button.ariaLabel = null;
      setTimeout(() => Object.assign(button, { textContent: "Copy", ariaLabel: label }), 2000);
    };
  }
}

// Loads the address in data-poll again and again, and replaces the elements with data-live.
async function poll(part) {
  if (!document.hidden) {
    const message = one("[data-offline]");
    let problem = message.dataset.offline;
    try {
      const response = await fetch(part.dataset.poll, { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
      // The session has ended, or the node is sealed.
      if (response.redirected) return location.reload();
      const page = await parse(response);
      problem = response.ok ? "" : (one("#error", page)?.textContent ?? problem);
      if (response.ok) update(page);
    } catch {
      // The message below tells the user.
    }
    if (message.textContent !== problem) message.textContent = problem;
    message.hidden = !problem;
    part.toggleAttribute("data-stale", !message.hidden);
  }
  setTimeout(poll, POLL_MS, part);
}

function update(page) {
  for (const shown of all("[data-live]")) {
    const loaded = page.getElementById(shown.id);
    // An unchanged part stays, so that screen readers do not repeat it.
    if (!loaded || loaded.innerHTML === shown.innerHTML) continue;
    const focused = shown.contains(document.activeElement) && document.activeElement.href;
    shown.replaceChildren(...loaded.childNodes);
    all("a", shown).find((link) => link.href === focused)?.focus();
  }
  for (const part of all("[data-while-sealed]")) part.hidden = !one("[data-while-sealed]", page);
}

// Shows the keys of a new vault one at a time, and warns before the page is left.
function addSheets() {
  const sheets = all(".sheet");
  const warn = (event) => event.preventDefault();
  addEventListener("beforeunload", warn);
  one("[data-all-stored]").onclick = () => removeEventListener("beforeunload", warn);
  sheets.forEach((sheet, number) => {
    sheet.hidden = number > 0;
    for (const button of all("[data-print], [data-step]", sheet)) {
      button.hidden = false;
      button.onclick = () => {
        if (!button.dataset.step) return print();
        const next = sheets[number + Number(button.dataset.step)];
        [sheet.hidden, next.hidden] = [true, false];
        one("h2", next).focus();
      };
    }
  });
}

// Numbers the lines of the policy editor, and puts the cursor into the line with a mistake.
function addLineNumbers(editor) {
  const [numbers, text] = editor.children;
  let wrongLine = Number(editor.dataset.wrongLine);
  const render = () => {
    const number = (_, at) =>
      Object.assign(document.createElement(at + 1 === wrongLine ? "mark" : "span"), { textContent: at + 1 });
    numbers.replaceChildren(...text.value.split("\n").map(number));
    numbers.scrollTop = text.scrollTop;
    wrongLine = 0;
  };
  if (wrongLine) {
    const start = text.value.split("\n", wrongLine - 1).reduce((length, line) => length + line.length + 1, 0);
    text.setSelectionRange(start, start);
    text.focus();
    text.scrollTop = (wrongLine - 3) * parseFloat(getComputedStyle(text).lineHeight);
  }
  numbers.hidden = false;
  text.oninput = render;
  text.onscroll = () => (numbers.scrollTop = text.scrollTop);
  render();
}

// Returns the body and the headers for a form. A file is the whole body, so that the node can stream it to its disk.
function contentOf(form, button) {
  const fields = new FormData(form, button);
  if (!form.hasAttribute("data-upload")) return { body: new URLSearchParams(fields) };
  return { body: fields.get("file"), headers: { "x-csrf-token": fields.get("csrf_token"), "x-confirm": fields.get("confirm") } };
}

// Sends an editor's form in the background. So the form stays if the node or a proxy fails.
async function sendEditor(form, button) {
  let problem = "The node does not answer, so this may not be saved. Your input is still here: try again.";
  try {
    const response = await fetch(location.href, { method: "POST", ...contentOf(form, button) });
    if (response.redirected) return location.assign(response.url);
    const page = await parse(response);
    if (one("[data-editor], [data-answer]", page)) {
      one("main").replaceWith(one("main", page));
      return setUp();
    }
    problem = one("#error", page)?.textContent ?? problem;
  } catch {
    // The message below tells the user.
  }
  const message = one("#error") ?? document.createElement("p");
  Object.assign(message, { id: "error", className: "message bad", role: "alert", tabIndex: -1, textContent: problem });
  one("main").prepend(message);
  message.focus();
  form.removeAttribute("aria-busy");
}

// A second click must not send a form again. It would rotate a key twice, or lose the keys of a new vault.
addEventListener("submit", (event) => {
  const form = event.target;
  if (form.getAttribute("method") !== "post" || form.hasAttribute("data-download")) return;
  if (form.hasAttribute("aria-busy")) return event.preventDefault();
  form.setAttribute("aria-busy", "true");
  if (form.hasAttribute("data-editor")) {
    event.preventDefault();
    sendEditor(form, event.submitter);
  }
});
addEventListener("pageshow", () => all("form").forEach((form) => form.removeAttribute("aria-busy")));

function setUp() {
  addCopyButtons();
  (one("#error") ?? one("[data-editor] [autofocus], [data-answer]"))?.focus();
  for (const fields of all("[data-upload] fieldset")) fields.disabled = false;
  all(".numbered").forEach(addLineNumbers);
}

setUp();
if (one("[data-sheets]")) addSheets();
for (const part of all("[data-poll]")) setTimeout(poll, POLL_MS, part);
