// The theme switch and live updates. Every page also works without this script.
"use strict";

const STALE_AFTER_MS = 15000;
const RECONNECT_DELAY_MS = 2000;
const byId = (id) => document.getElementById(id);

// Storage throws if the visitor has blocked it.
function storeTheme(theme) {
  try {
    if (theme) localStorage.theme = theme;
    return localStorage.theme;
  } catch {
    return theme;
  }
}

function applyTheme(theme) {
  if (theme) document.documentElement.dataset.theme = theme;
}

function switchTheme() {
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const current = document.documentElement.dataset.theme ?? preferred;
  applyTheme(storeTheme(current === "dark" ? "light" : "dark"));
}

// Updates the children of `old` in place, so that focus, selection, scrolling and input survive.
function morphChildren(old, fresh) {
  const nodes = [...fresh.childNodes];
  nodes.forEach((node, index) => {
    const current = old.childNodes[index];
    if (!current) old.append(node);
    else if (!isSameItem(current, node)) current.replaceWith(node);
    else if (node.nodeType === Node.ELEMENT_NODE) morphElement(current, node);
    else if (current.nodeValue !== node.nodeValue) current.nodeValue = node.nodeValue;
  });
  while (old.childNodes.length > nodes.length) old.lastChild.remove();
}

// A focused link must not silently become a link to something else.
function isSameItem(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) return false;
  return old !== document.activeElement || old.getAttribute("href") === fresh.getAttribute("href");
}

function morphElement(old, fresh) {
  if (old.nodeName === "DETAILS") fresh.open = old.open;
  if (old.isEqualNode(fresh) || (old.nodeName === "SELECT" && old === document.activeElement)) return;
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  morphChildren(old, fresh);
}

const isAtEnd = (box) => box.scrollHeight - box.scrollTop - box.clientHeight < 8;
const scrollToEnd = (box) => (box.scrollTop = box.scrollHeight);

// `html` is rendered, and escaped, by the controller.
function replaceContent(element, html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  const scrolledBack = [...element.querySelectorAll("[data-follow]")].filter((box) => !isAtEnd(box));
  morphChildren(element, template.content);
  for (const box of element.querySelectorAll("[data-follow]")) if (!scrolledBack.includes(box)) scrollToEnd(box);
}

function followUpdates() {
  let source = null;
  let isPaused = false;
  let updatedAt = new Date();
  let heardAt = 0;

  function showStale(reason) {
    const text = reason ? `It was last updated at ${updatedAt.toLocaleTimeString()}. ${reason}` : "";
    if (byId("stale-reason").textContent !== text) byId("stale-reason").textContent = text;
    byId("stale").hidden = !reason;
  }

  function receive(event) {
    const update = JSON.parse(event.data);
    heardAt = performance.now();
    if (update.reload) {
      source.close();
      return location.replace(location.href.split("#")[0]);
    }
    replaceContent(byId("notices"), update.notices);
    if (update.content !== null) replaceContent(byId("content"), update.content);
    if (update.error === null) updatedAt = new Date();
    showStale(update.error === null ? "" : `The update failed: ${update.error}.`);
  }

  function disconnect() {
    source?.close();
    source = null;
  }

  function fail() {
    // The controller refused the stream if the browser does not intend to retry.
    const isRefused = source.readyState === EventSource.CLOSED;
    showStale(isRefused ? "The controller is starting, or is updating too many pages." : "The controller is not responding.");
    disconnect();
  }

  // A hidden tab holds no stream, because a browser allows only six connections to one address.
  function check() {
    if (isPaused || document.hidden) return disconnect();
    if (source && performance.now() - heardAt > STALE_AFTER_MS) fail();
    if (source) return;
    heardAt = performance.now();
    source = new EventSource(location.href);
    source.onmessage = receive;
    source.onerror = fail;
  }

  byId("pause").addEventListener("click", ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? "Resume updates" : "Pause updates";
    if (isPaused) showStale("Updates are paused.");
    check();
  });
  document.addEventListener("visibilitychange", check);
  // Leaving the page aborts the stream, which is not a failure.
  addEventListener("beforeunload", disconnect);
  setInterval(check, RECONNECT_DELAY_MS);
  check();
}

applyTheme(storeTheme());
document.addEventListener("DOMContentLoaded", () => {
  byId("theme").addEventListener("click", switchTheme);
  document.querySelectorAll("[data-follow]").forEach(scrollToEnd);
  if (byId("done")) {
    const url = new URL(location.href);
    url.searchParams.delete("done");
    history.replaceState(null, "", url);
  }
  if (byId("content").hasAttribute("data-live")) followUpdates();
});
