// The frame around all pages: the log-in, the menu, and messages.

import { html, render, useEffect, useRef, useState } from "./html.js";
import { get, logIn, logOut, whoIsHere } from "./api.js";
import { Channels, Connection, Connections } from "./clients.js";
import { Cluster } from "./cluster.js";
import { DeadLetters } from "./dead.js";
import { Delayed } from "./delayed.js";
import { Definitions } from "./definitions.js";
import { Exchange, Exchanges } from "./exchanges.js";
import { Log } from "./log.js";
import { Overview } from "./overview.js";
import { at, Failure, Form, Name } from "./parts.js";
import { Policies } from "./policies.js";
import { Processors } from "./processors.js";
import { forgetPublished } from "./publishing.js";
import { Queue } from "./queue.js";
import { Queues } from "./queues.js";
import { Search } from "./search.js";
import { Tasks } from "./tasks.js";
import { Trace } from "./trace.js";
import { User, Users } from "./users.js";
import { visible } from "./values.js";
import { VirtualHosts } from "./vhosts.js";
import { Run, Workflows } from "./workflows.js";

/** Each page by the first name in its address: `[title, the list, one of them]`. */
const PAGES = {
  overview: ["Overview", Overview],
  trace: ["Find by ID", Trace],
  queues: ["Queues", Queues, Queue],
  search: ["Search in queues", Search],
  dead: ["Dead letters", DeadLetters],
  delayed: ["Delayed", Delayed],
  tasks: ["Tasks", Tasks],
  workflows: ["Workflows", Workflows, Run],
  exchanges: ["Exchanges", Exchanges, Exchange],
  connections: ["Connections", Connections, Connection],
  channels: ["Channels", Channels],
  cluster: ["Cluster", Cluster],
  log: ["Log", Log],
  policies: ["Policies", Policies],
  processors: ["Processors", Processors],
  users: ["Users", Users, User],
  vhosts: ["Virtual hosts", VirtualHosts],
  definitions: ["Definitions", Definitions],
};
/** Pages that need one of these tags. */
const NEEDS = {
  cluster: ["monitoring", "administrator"],
  log: ["monitoring", "administrator"],
  policies: ["policymaker", "administrator"],
  processors: ["policymaker", "administrator"],
  users: ["administrator"],
  vhosts: ["administrator"],
  definitions: ["administrator"],
};
const TOLD_FOR_MS = 6000;

/** What the address says: its names, and its query. */
function here() {
  const [names, search = ""] = location.hash.slice(1).split("?");
  const parts = names.split("/").slice(1).map(decoded);
  return { names: parts[0] ? parts : ["overview"], query: Object.fromEntries(new URLSearchParams(search)) };
}

function decoded(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name; // typed by hand
  }
}

function useEvent(name, handle) {
  useEffect(() => {
    addEventListener(name, handle);
    return () => removeEventListener(name, handle);
  }, []);
}

function App() {
  const [user, setUser] = useState(undefined);
  const [place, setPlace] = useState(here);
  const [error, setError] = useState(null);
  useEffect(() => void whoIsHere().then(setUser, setError), []);
  useEvent("hashchange", () => setPlace(here()));
  useEvent("leveret-logout", () => setUser(null));
  if (error) return html`<main class="login"><${Failure} error=${error} /></main>`;
  if (user === undefined) return null;
  if (user === null) return html`<${LogIn} onDone=${setUser} />`;
  return html`<${Frame} user=${user} place=${place} />`;
}

function LogIn({ onDone }) {
  useEffect(() => {
    document.title = "Log in · Leveret";
    document.querySelector("input").focus();
  }, []);
  const fields = [
    { name: "username", label: "User", isNeeded: true },
    { name: "password", label: "Password", type: "password" },
  ];
  const run = async ({ username, password }) => onDone(await logIn(username, password));
  return html`<main class="login">
    <h1><img src="icon.svg" alt="" /> Leveret</h1>
    <${Form} fields=${fields} submit="Log in" run=${run} />
    <p class="quiet">A new broker has the user <b>guest</b> with the password <b>guest</b>, who can log in only from the broker's own machine.</p>
  </main>`;
}

function Frame({ user, place }) {
  const main = useRef(null);
  const [isOpen, setOpen] = useState(false);
  const [name] = place.names;
  const [title, All, One] = PAGES[name] ?? ["Not found", NotFound];
  const Page = place.names.length > 1 && One ? One : All;
  useEffect(() => {
    document.title = visible(`${[...place.names.slice(1).reverse(), title].join(" · ")} · Leveret`);
    scrollTo(0, 0);
    setOpen(false);
  }, [place.names.join("/")]);
  const skip = (event) => {
    event.preventDefault();
    main.current.focus();
  };
  const leave = async () => {
    await logOut();
    forgetPublished();
    dispatchEvent(new Event("leveret-logout"));
  };
  return html`<a class="skip" href="#main" onClick=${skip}>Skip to the page</a>
    <header class=${isOpen && "open"}>
      <a class="brand" href=${at(["overview"])}><img src="icon.svg" alt="" /> Leveret</a>
      <button type="button" class="menu" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>Menu</button>
      <nav aria-label="Pages">
        ${Object.entries(PAGES).filter(([key]) => !NEEDS[key] || NEEDS[key].some((tag) => user.tags.includes(tag))).map(
          ([key, [text]]) => html`<a key=${key} href=${at([key])} aria-current=${key === name ? "page" : undefined}>${text}</a>`,
        )}
      </nav>
      <div class="user">
        <span title=${`Tags: ${user.tags.join(", ")}`}><${Name} of=${user.name} /></span>
        <${Theme} />
        <button type="button" onClick=${leave}>Log out</button>
      </div>
    </header>
    <main id="main" ref=${main} tabindex="-1">
      <${Outage} />
      <${Page} key=${place.names.join("/")} ...${place} user=${user} />
    </main>
    <${Told} />`;
}

const NotFound = () => html`<h1>Not found</h1><p>There is no such page. <a href=${at(["overview"])}>Go to the overview</a>.</p>`;

function Theme() {
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const change = (event) => {
    const chosen = event.target.value;
    localStorage.setItem("leveret-theme", chosen);
    document.documentElement.dataset.theme = chosen;
    setTheme(chosen);
    dispatchEvent(new Event("leveret-theme"));
  };
  return html`<select aria-label="Colours" value=${theme} onChange=${change}>
    <option value="">System colours</option><option value="light">Light</option><option value="dark">Dark</option>
  </select>`;
}

/** Says that this node does not answer, and links to the pages of the others. */
function Outage() {
  const [isUp, setUp] = useState(true);
  const [others, setOthers] = useState([]);
  useEvent("leveret-link", (event) => setUp(event.detail));
  useEffect(() => {
    get("/overview").then((seen) => setOthers(pagesOf(seen)), () => {});
  }, []);
  if (isUp) return null;
  return html`<div class="failure outage" role="alert"><strong>This node does not answer. The numbers below are old.</strong>
    ${others.length > 0 && html`<p>You can use this page on another node: ${others.map((url) => html` <a key=${url} href=${url}>${url}</a>`)}</p>`}
  </div>`;
}

const pagesOf = (overview) =>
  (overview.contexts ?? [])
    .filter((one) => one.node !== overview.node)
    .map((one) => `${one.ssl ? "https" : "http"}://${one.ip.includes(":") ? `[${one.ip}]` : one.ip}:${one.port}/`);

function Told() {
  const [text, setText] = useState("");
  const timer = useRef(0);
  useEvent("leveret-told", (event) => {
    setText(event.detail);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setText(""), TOLD_FOR_MS);
  });
  return html`<div class="told" role="status">${text && html`<p>${text}</p>`}</div>`;
}

render(html`<${App} />`, document.body);
