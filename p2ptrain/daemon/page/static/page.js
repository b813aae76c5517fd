// Adds what a server cannot: the invite from the link's fragment, copy buttons and live updates.
import { generate } from "./lean-qr.js";

// The result is pasted into a shell, so both allow only characters that are harmless in double quotes.
const INVITE = /^p2pt1[a-z2-7]{200,2400}$/;
const PLAIN_URL = /^https?:\/\/[\w.:[\]/~-]{1,220}$/;

const root = new URL(".", import.meta.url);
const byId = (id) => document.getElementById(id);
const join = byId("join");
let invitation = "";
let stream;
let heardAt = Date.now();

function showInvite() {
  const { swarm, mark, url, preview, invite: publicInvite } = join.dataset;
  // Chats often take the punctuation after a link for part of it.
  const given = location.hash.slice(1).toLowerCase().replace(/[.,!?)]+$/, "");
  const isValid = INVITE.test(given) && given.slice(21, 29) === mark;
  const invite = isValid ? given : publicInvite;
  const here = `${root.origin}${root.pathname}j/${swarm}`;
  const page = preview === undefined && PLAIN_URL.test(here) ? here : url;
  invitation = invite && page ? `${page}#${invite}` : invite;
  byId("bad-invite").hidden = isValid || !given.startsWith("p2pt");
  byId("no-invite").hidden = Boolean(invite);
  byId("share").hidden = !invite;
  const command = byId("join-command");
  // The slash marks its place. A page without HTTPS has no commands.
  if (command) command.textContent = command.dataset.form.replace("/", invitation || "LINK");
  if (invite) generate(invitation).toCanvas(join.querySelector("canvas"), { off: [255, 255, 255] });
}

// `navigator.clipboard` exists only over HTTPS.
function copyBySelection(text, button) {
  const field = Object.assign(document.createElement("textarea"), { value: text, readOnly: true });
  button.after(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  button.focus();
  return isCopied;
}

function enableCopy(button, text) {
  const label = button.textContent;
  button.hidden = false;
  button.addEventListener("click", async () => {
    let isCopied = true;
    try {
      await navigator.clipboard.writeText(text());
    } catch {
      isCopied = copyBySelection(text(), button);
    }
    button.textContent = isCopied ? "Copied" : "Failed";
    byId("copied").textContent = isCopied ? "Copied to the clipboard." : "Select the command and copy it.";
    setTimeout(() => {
      button.textContent = label;
      byId("copied").textContent = "";
    }, 3000);
  });
}

// The server writes times in UTC, since it does not know the visitor's zone.
function localise(element) {
  for (const time of element.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    const day = at.toDateString() === new Date().toDateString() ? {} : { weekday: "long" };
    time.textContent = `about ${at.toLocaleString("en-GB", { ...day, hour: "2-digit", minute: "2-digit" })}`;
  }
}

// Without updates, every figure and every stated age stands still.
function showStaleness() {
  const minutes = Math.floor((Date.now() - heardAt) / 60000);
  const isStale = minutes >= 2;
  document.body.classList.toggle("stale", isStale);
  byId("stale").hidden = !isStale;
  if (isStale) byId("stale").textContent = `This page was last updated ${minutes} min ago.`;
}

function update({ section, html, invite, gone }) {
  heardAt = Date.now();
  showStaleness();
  if (gone) location.reload();
  if (invite !== undefined && invite !== join.dataset.invite) {
    join.dataset.invite = invite;
    showInvite();
  }
  const element = byId(section);
  // Replacing a section would take the keyboard focus from its reader.
  if (!element || element.contains(document.activeElement)) return;
  element.innerHTML = html; // from the page's own template, which has escaped it
  localise(element);
  for (const link of element.querySelectorAll("a")) link.href = new URL(link.getAttribute("href"), root);
}

function follow() {
  stream?.close();
  if (document.hidden || !byId("live").checked) return;
  stream = new EventSource(new URL("events", root));
  stream.onmessage = (event) => update(JSON.parse(event.data));
  // A browser gives up when a proxy replies with an error, as it does while the bootstrap restarts.
  stream.onerror = () => stream.readyState === EventSource.CLOSED && setTimeout(follow, 20000);
}

const system = /Windows/.test(navigator.userAgent) ? "windows" : /Mac/.test(navigator.userAgent) ? "macos" : "linux";
for (const choice of join.querySelectorAll(`[value=${system}]`)) choice.checked = true;
for (const button of join.querySelectorAll(".command button")) {
  enableCopy(button, () => button.previousElementSibling.textContent);
}
enableCopy(byId("copy-invite"), () => invitation);
byId("to-join").addEventListener("click", (event) => {
  event.preventDefault(); // following the anchor would replace the invite in the address
  join.scrollIntoView();
  join.focus();
});
byId("live").parentElement.hidden = false;
byId("live").addEventListener("change", follow);
document.addEventListener("visibilitychange", follow);
window.addEventListener("hashchange", showInvite);
setInterval(showStaleness, 10000);
localise(document);
showInvite();
follow();
