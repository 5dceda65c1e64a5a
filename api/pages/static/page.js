// Live updates and dialogs. Links and forms also work without this script.

const POLL_MS = 2000;
const TIMEOUT_MS = 10000;
const updated = document.getElementById("updated");
const away = document.getElementById("away");
const parse = (html) => new DOMParser().parseFromString(html, "text/html");
const get = (url, headers) => fetch(url, { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });

// Time zone: the server formats all times, so it needs the reader's zone.

const zone = `keepstep_zone=${Intl.DateTimeFormat().resolvedOptions().timeZone}:${-new Date().getTimezoneOffset()}`;
const hasZone = () => document.cookie.split("; ").includes(zone);
if (!hasZone()) {
  const looksRight = updated?.dataset.zone === "UTC" && zone.endsWith(":0");
  document.cookie = `${zone}; path=/; max-age=31536000; samesite=lax`;
  if (updated && !looksRight && hasZone() && !document.querySelector("main form[method=post]")) location.reload();
}

// Patching: nodes change in place, so they keep focus, scroll position and hover.

function patch(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) {
    node.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of new Set([...node.getAttributeNames(), ...wanted.getAttributeNames()])) {
    if (name === "open") continue; // the reader decides
    const value = wanted.getAttribute(name);
    if (value === null) node.removeAttribute(name);
    else if (value !== node.getAttribute(name)) node.setAttribute(name, value);
  }
  if (node.localName !== "live-chart") patchChildren(node, wanted); // charts.js draws those
}

function patchChildren(parent, wanted) {
  // A link's target is part of its identity: Enter on "Suspend" must never open what has taken its place.
  const key = (node) => `${node.nodeName} ${node.id || (node.getAttribute?.("href") ?? "")}`;
  const unused = Map.groupBy(parent.childNodes, key);
  const children = [...wanted.childNodes].map((child) => {
    const match = unused.get(key(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  children.forEach((child, index) => {
    if (parent.childNodes[index] !== child) parent.insertBefore(child, parent.childNodes[index] ?? null);
  });
}

function inUse(part) {
  const selection = getSelection();
  return part.matches(":active") || (!selection.isCollapsed && selection.containsNode(part, true));
}

// Update the live elements from a newer copy of the page. One that is in use waits for a later copy.
function show(page) {
  const focused = document.activeElement;
  document.title = page.title;
  // Such an element marks content that is too costly for each poll.
  for (const mark of document.querySelectorAll("[data-reloads-on]")) {
    if (mark.dataset.reloadsOn !== page.getElementById(mark.id)?.dataset.reloadsOn) location.reload();
  }
  for (const part of document.querySelectorAll("[data-live]")) {
    const wanted = page.getElementById(part.id);
    if (wanted && !inUse(part)) patch(part, wanted);
  }
  if (document.activeElement !== focused) focused.focus({ preventScroll: true }); // moving a node drops its focus
}

// Polling: one request at a time, for the page's own URL.

let shownAt = Number(updated?.dataset.at);
const clock = () => new Date(1000 * shownAt).toLocaleTimeString("en-GB", { timeZoneName: "short" });

// Return what went wrong, or "".
async function refresh() {
  const address = location.href;
  const answer = await get(address, { "KeepStep-Poll": "1" });
  if (answer.redirected) {
    location.reload(); // the session has ended; the login leads back here
    return "";
  }
  if (answer.status === 404) return "This page no longer exists.";
  if (!answer.ok) return `The server can’t answer right now (error ${answer.status}). Trying again.`;
  const page = parse(await answer.text());
  if (address !== location.href) return refresh(); // the reader has zoomed meanwhile
  show(page);
  shownAt = Date.now() / 1000;
  return "";
}

const visibilityChange = () => new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));

let hurry = () => {};
addEventListener("refresh", () => hurry());

async function poll() {
  while (document.querySelector("[data-live]")) {
    await new Promise((resolve) => {
      setTimeout(resolve, POLL_MS);
      hurry = resolve;
    });
    while (document.hidden) await visibilityChange();
    const problem = await refresh().catch(() => "No answer from the server. Trying again.");
    const banner = problem && `${problem} You see data from ${clock()}.`;
    if (away.textContent !== banner) away.textContent = banner; // screen readers announce every assignment
    updated.textContent = `Updated ${clock()}`;
  }
}

poll();

// Dialogs: <a data-dialog> shows the form of its confirmation page without leaving this page.

async function openDialog(link) {
  const html = await get(link.href).then((answer) => answer.text()).catch(() => "");
  const form = parse(html).querySelector("form.confirm");
  if (!form) return location.assign(link.href); // that page says what is wrong
  if (document.querySelector("dialog[open]")) return; // a double click
  const dialog = document.createElement("dialog");
  dialog.ariaLabel = (form.querySelector("h1, h2") ?? link).textContent;
  dialog.append(form);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[data-dialog], dialog a[data-close]");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  link.closest("dialog")?.close();
  if (link.matches("[data-dialog]")) openDialog(link);
});

// The submit form holds typed text, so it is sent only to a server that still knows the reader.

const draft = document.querySelector("form.submit");
let isDraftCleared = false;
if (draft) history.replaceState(null, "", location.href); // or Back would send the form again

draft?.addEventListener("submit", async (event) => {
  if (isDraftCleared) return;
  event.preventDefault();
  event.stopPropagation();
  const answer = await get(draft.action).catch(() => null);
  const csrf = answer && !answer.redirected && parse(await answer.text()).querySelector("[name=csrf]")?.value;
  if (!csrf) {
    const login = Object.assign(document.createElement("a"), { href: draft.action, target: "_blank", textContent: "Sign in in a new tab" });
    away.replaceChildren(...(answer?.redirected ? ["Your login has ended. ", login, ", and send this form again."] : ["No answer from the server. Try again."]));
    return;
  }
  draft.csrf.value = csrf;
  isDraftCleared = true;
  draft.requestSubmit(event.submitter);
  isDraftCleared = false;
});

// A double click sends a form only once.
document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (form.ariaBusy) return event.preventDefault();
  form.ariaBusy = "true";
  setTimeout(() => (form.ariaBusy = null), TIMEOUT_MS); // the reader may have stopped the request
});

addEventListener("pageshow", () => {
  for (const form of document.forms) form.ariaBusy = null; // after the Back button
});
