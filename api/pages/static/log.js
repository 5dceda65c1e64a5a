// Loads, searches and follows a job's log in place. Without this script, the form leads to the log's own page.
const MAX_LINES = 1000, MAX_CHARACTERS = 1000, RETRY_MS = 3000;
const UNPRINTABLE = /\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0a-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
const [form, lines, status, button, download] = ["form", "lines", "status", "follow", "download"].map((name) => document.getElementById(`log-${name}`));
let following = false, stop = () => {};  // `stop` ends the one request or stream that may write to the log

const query = (...names) => new URLSearchParams([...new FormData(form)].filter(([name, value]) => value && names.includes(name)));
const element = (tag, text) => Object.assign(document.createElement(tag), { textContent: text });
const scrollToEnd = () => (lines.scrollTop = lines.scrollHeight);

function setFollowing(on, message) {
  stop();
  following = on;
  button?.setAttribute("aria-pressed", on);
  status.textContent = message;
}

async function load() {
  setFollowing(false, "Loading…");
  const request = new AbortController(), url = new URL(`?${query("search", "rank", "generation")}`, form.action);
  stop = () => request.abort();
  if (url.pathname === location.pathname) history.replaceState(null, "", url);
  try {
    const answer = await fetch(url, { signal: request.signal });
    const loaded = new DOMParser().parseFromString(await answer.text(), "text/html");
    for (const part of [lines, status]) part.replaceChildren(...loaded.getElementById(part.id).childNodes);
    scrollToEnd();
  } catch {
    if (!request.signal.aborted) status.textContent = "The server did not send the log. Reload the page to try again.";
  }
}

// Collects the lines of a stream and draws them once per frame, so a flood of lines does not freeze the tab.
function printer() {
  const bars = new Map();  // rank: its unfinished progress bar, which its next text replaces
  let waiting = [], shownGeneration;
  function draw() {
    const atEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 40;
    for (const { generation, rank, text } of waiting.splice(0).slice(-MAX_LINES)) {
      if (generation !== shownGeneration) lines.append(element("b", `      -- generation ${generation} --\n`));
      shownGeneration = generation;
      const plain = text.replace(UNPRINTABLE, "");
      const line = element("span", `  ${plain.slice(0, MAX_CHARACTERS)}${plain.length > MAX_CHARACTERS ? "…" : ""}\n`);
      line.prepend(element("b", String(rank).padStart(4)));
      bars.get(rank)?.remove();
      bars.set(rank, text.endsWith("\r") ? line : null);
      lines.append(line);
    }
    while (lines.childNodes.length > MAX_LINES) lines.firstChild.remove();
    if (atEnd) scrollToEnd();
  }
  return { draw, add: (line) => waiting.push(line) === 1 && requestAnimationFrame(draw) };
}

function follow() {
  setFollowing(true, "Connecting…");
  if (document.hidden) return;  // a hidden tab must not hold one of the browser's six connections
  form.search.value = form.generation.value = "";
  const tail = form.rank.value ? MAX_LINES : Math.ceil(MAX_LINES / form.dataset.ranks);
  const stream = new EventSource(`${form.dataset.source}?follow=true&tail=${tail}&${query("rank")}`), output = printer();
  let retry;
  stop = () => {
    stream.close();
    clearTimeout(retry);
    output.draw();
  };
  stream.addEventListener("open", () => lines.replaceChildren(), { once: true });  // later connections continue after the last line
  stream.addEventListener("open", () => (status.textContent = "Following. New lines appear as the ranks print them."));
  stream.addEventListener("log", (event) => output.add(JSON.parse(event.data)));
  stream.addEventListener("end", () => setFollowing(false, "The job has ended."));
  stream.addEventListener("error", () => {
    status.textContent = "The connection is lost. Trying again…";
    if (stream.readyState === EventSource.CLOSED) retry = setTimeout(follow, RETRY_MS);  // browsers give up after an error status
  });
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  load();
});
form.rank.addEventListener("change", () => form.reportValidity() && (following ? follow() : load()));
download.addEventListener("click", () => (download.search = query("rank", "generation")));
document.addEventListener("visibilitychange", () => following && follow());
button?.addEventListener("click", () => (following ? setFollowing(false, "Paused.") : form.reportValidity() && follow()));
button?.removeAttribute("hidden");
if ("unloaded" in lines.dataset) load();
else scrollToEnd();
