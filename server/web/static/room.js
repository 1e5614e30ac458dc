"use strict";
// Keeps a page that names event topics equal to a reloaded one, or says since when it has not been updated.
(() => {
  document.documentElement.classList.add("scripted");
  if (matchMedia("(min-width: 641px)").matches) for (const part of document.querySelectorAll(".filters")) part.open = true;
  for (const input of document.querySelectorAll("[data-into]")) {
    input.addEventListener("change", async () => {
      if (input.files[0]) document.getElementById(input.dataset.into).value = await input.files[0].text();
    });
  }

  const TIMEOUT_MS = 10000, LONGEST_TIMEOUT_MS = 120000, RETRY_MS = 2000, CONFIRMATION_MS = 30000;
  const main = document.getElementById("content"), pulse = document.getElementById("pulse");
  const topics = (main.dataset.topics ?? "").trim().split(/\s+/).filter(Boolean);
  if (!topics.length) return;

  let leftAt = -Infinity;
  addEventListener("beforeunload", () => { leftAt = performance.now(); });
  const isLeaving = () => performance.now() - leftAt < 3000;

  // The confirmation of an action is about one moment. It goes when the title, which has the state, changes.
  const confirmation = { element: null, title: document.title, shownAt: performance.now() };
  const address = new URL(location.href);
  if (address.searchParams.has("said")) {
    confirmation.element = main.querySelector("#pulse + .said");
    address.searchParams.delete("said");
    history.replaceState(null, "", address);
  }
  const keepConfirmation = (fresh) => {
    if (fresh.title !== confirmation.title || performance.now() - confirmation.shownAt > CONFIRMATION_MS) confirmation.element = null;
    if (confirmation.element) fresh.getElementById("pulse").after(confirmation.element.cloneNode(true));
  };

  class SignedOut extends Error {}
  const fetchPage = async (url, timeoutMs) => {
    const answer = await fetch(url, { headers: { Accept: "text/html" }, signal: AbortSignal.timeout(timeoutMs) });
    const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (answer.redirected && new URL(answer.url).pathname === "/sign-in") throw new SignedOut("Your session has ended");
    if (!answer.ok) throw new Error(fresh.querySelector("h1")?.textContent || `The response has status ${answer.status}`);
    if (!fresh.getElementById("live")) throw new Error("The response is not this page");  // such as a proxy's
    return fresh;
  };
  const timeOf = (page) => page.getElementById("live").textContent.replace(/^as of /, "");
  const describe = (error) => {
    if (error.name === "TimeoutError" || error.name === "AbortError") return "The control plane does not respond";
    return error instanceof TypeError ? "The control plane is unreachable" : error.message;
  };

  const sources = [];
  const showStaleness = () => {
    const stale = sources.find((source) => source.problem);
    const text = stale ? `Not updated since ${stale.updatedAt}. ${stale.problem}. Retrying.` : "";
    if (pulse.textContent !== text) pulse.textContent = text;
    pulse.hidden = !text;
  };

  // Something to load again and again. The first change is shown immediately, and later ones are throttled, so that a
  // large page does not overload the server. `load` returns the time at which the server rendered it.
  const addSource = (load) => {
    const source = { problem: "", updatedAt: timeOf(document) };
    let isBusy = false, isDue = false, nextAt = 0, timer = 0, timeoutMs = TIMEOUT_MS;
    const refresh = async () => {
      timer = 0;
      isBusy = true;
      isDue = false;
      const beganAt = performance.now();
      try {
        source.updatedAt = await load(timeoutMs);
        source.problem = "";
        const tookMs = performance.now() - beganAt;
        timeoutMs = Math.max(TIMEOUT_MS, 4 * tookMs);
        nextAt = performance.now() + Math.max(500, 4 * tookMs);
      } catch (error) {
        if (!isLeaving()) source.problem = describe(error);
        if (error instanceof SignedOut && !isLeaving() && !morph.hasInput()) location.reload();
        if (performance.now() - beganAt >= timeoutMs) timeoutMs = Math.min(2 * timeoutMs, LONGEST_TIMEOUT_MS);
        nextAt = performance.now() + RETRY_MS;
        isDue = true;
      }
      isBusy = false;
      showStaleness();
      if (isDue) source.soon();
    };
    source.soon = () => {
      isDue = true;
      if (!isBusy && !timer) timer = setTimeout(refresh, Math.max(0, nextAt - performance.now()));
    };
    sources.push(source);
    return source;
  };

  // A section with `data-from` is slow to render, so it has a page and a throttle of its own.
  let latest = null;
  const sections = new Map();
  const show = () => {
    const fresh = latest.cloneNode(true);
    for (const [id, section] of sections) fresh.getElementById(id)?.replaceChildren(...section.cloneNode(true).childNodes);
    keepConfirmation(fresh);
    dispatchEvent(new CustomEvent("fresh", { detail: fresh }));
    morph.to(fresh, timeOf(fresh));
  };
  const slowSections = addSource(async (timeoutMs) => {
    let updatedAt = timeOf(latest);
    const wanted = latest.querySelectorAll("[data-from]");
    for (const section of wanted) {
      const fresh = await fetchPage(section.dataset.from, timeoutMs);
      sections.set(section.id, fresh.getElementById(section.id));
      updatedAt = timeOf(fresh);
    }
    if (wanted.length) show();
    return updatedAt;
  });
  const page = addSource(async (timeoutMs) => {
    latest = await fetchPage(location.href, timeoutMs);
    show();
    if (page.problem) watch();  // the stream may have hung too
    slowSections.soon();
    return timeOf(latest);
  });
  sources.reverse();  // if both are stale, the page's problem is shown

  const query = new URLSearchParams(topics.map((topic) => ["topic", topic]));
  if (main.dataset.run) query.set("run", main.dataset.run);
  let stream = null;
  const watch = () => {
    stream?.close();
    stream = new EventSource("/api/v1/events?" + query);
    for (const kind of [...topics, "again", "open", "error"]) stream.addEventListener(kind, page.soon);
  };
  watch();
  addEventListener("pagehide", () => stream.close());

  const refreshIfVisible = () => { if (!document.hidden) page.soon(); };
  document.addEventListener("visibilitychange", refreshIfVisible);
  for (const kind of ["toggle", "change"]) {  // the user may have finished with something outdated
    addEventListener(kind, () => { if (latest && main.querySelector("[data-outdated]")) show(); }, true);
  }
  setInterval(refreshIfVisible, 30000);  // relative times change without events
  setInterval(() => {
    if (stream.readyState === EventSource.CLOSED) watch();
    if (stream.readyState !== EventSource.OPEN || main.querySelector("[data-busy]")) refreshIfVisible();
  }, 5000);  // so does the sites' progress, and anything while there is no stream
})();
