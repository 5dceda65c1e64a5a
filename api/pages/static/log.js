// Loads and follows a job's log.
const MAX_LINES = 1000, MAX_CHARACTERS = 1000, RETRY_MS = 3000;
const UNPRINTABLE = /\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0a-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
const [form, lines, status, button, download] = ["form", "lines", "status", "follow", "download"].map((name) => document.getElementById(`log-${name}`));
let following = false, stop = () => {};  // `stop` ends the one stream that may write to the log

const query = (...names) => new URLSearchParams([...new FormData(form)].filter(([name, value]) => value && names.includes(name)));
const element = (tag, text) => Object.assign(document.createElement(tag), { textContent: text });

function setFollowing(on, message) {
  stop();
  following = on;
  button?.setAttribute("aria-pressed", on);
  status.textContent = message;
}

// Collects the lines of a stream and draws them once per frame, so a flood of lines does not freeze the tab.
function printer() {
  const bars = new Map();  // rank: its unfinished progress bar, which its next text replaces
  let waiting = [];
  function draw() {
    const atEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 40;
    for (const { rank, text } of waiting.splice(0).slice(-MAX_LINES)) {
      const plain = text.replace(UNPRINTABLE, "");
      if (rank === undefined) {  // one of KeepStep's own lines
        lines.append(element("i", `[keepstep] ${plain}\n`));
        bars.clear();
        continue;
      }
      const line = element("span", `  ${plain.slice(0, MAX_CHARACTERS)}${plain.length > MAX_CHARACTERS ? "…" : ""}\n`);
      line.prepend(element("b", String(rank).padStart(4)));
      bars.get(rank)?.remove();
      bars.set(rank, text.endsWith("\r") ? line : null);
      lines.append(line);
    }
    while (lines.childNodes.length > MAX_LINES) lines.firstChild.remove();
    if (atEnd) lines.scrollTop = lines.scrollHeight;
  }
  return { draw, add: (line) => waiting.push(line) === 1 && requestAnimationFrame(draw) };
}

// Replaces the lines with the end of the log. With `follow`, new lines keep coming.
function openStream(follow) {
  const url = new URL(`?${query("rank", "generation")}`, form.action);
  if (url.pathname === location.pathname) history.replaceState(null, "", url);
  const tail = form.rank.value ? MAX_LINES : Math.ceil(MAX_LINES / form.dataset.ranks);
  const stream = new EventSource(`${form.dataset.source}?follow=${follow}&tail=${tail}&${query("rank", "generation")}`), output = printer();
  stop = () => {
    stream.close();
    output.draw();
  };
  stream.addEventListener("open", () => lines.replaceChildren(), { once: true });  // later connections continue after the last line
  for (const kind of ["log", "note"]) stream.addEventListener(kind, (event) => output.add(JSON.parse(event.data)));
  return stream;
}

function load() {
  setFollowing(false, "Loading…");
  const stream = openStream(false);
  stream.addEventListener("end", () => {
    stop();
    status.textContent = lines.childNodes.length ? `The last lines${button ? ", not live" : ""}. Download the log to read or search all of it.` : "No output.";
  });
  stream.addEventListener("error", () => setFollowing(false, "The server did not send the log. Check the rank, and try again."));
}

function follow() {
  setFollowing(true, "Connecting…");
  if (document.hidden) return;  // a hidden tab must not hold one of the browser's six connections
  form.generation.value = "";
  const stream = openStream(true);
  stream.addEventListener("open", () => (status.textContent = "Following. New lines appear as the ranks print them."));
  stream.addEventListener("end", () => setFollowing(false, "The job has ended."));
  stream.addEventListener("error", () => {
    status.textContent = "The connection is lost. Trying again…";
    if (stream.readyState === EventSource.CLOSED) setTimeout(() => following && follow(), RETRY_MS);  // browsers give up after an error status
  });
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  following ? follow() : load();
});
form.rank.addEventListener("change", () => form.reportValidity() && (following ? follow() : load()));
download.addEventListener("click", () => (download.search = query("rank", "generation")));
document.addEventListener("visibilitychange", () => following && follow());
button?.addEventListener("click", () => (following ? setFollowing(false, "Paused.") : form.reportValidity() && follow()));
button?.removeAttribute("hidden");
if (button && !form.generation.value) follow();
else load();
