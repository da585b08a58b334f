// The layout around all pages: login, menu and notifications.

import { html, render, useEffect, useRef, useState } from "./html.js";
import {
  fetchLoginMethods,
  fetchSession,
  finishProviderLogin,
  get,
  goToProvider,
  isBackFromProvider,
  logIn,
  logOut,
} from "./api.js";
import { Audit } from "./audit.js";
import { Channels, Connection, Connections } from "./clients.js";
import { Cluster } from "./cluster.js";
import { DeadLetters } from "./dead-letters.js";
import { Delayed } from "./delayed.js";
import { Definitions } from "./definitions.js";
import { Exchange, Exchanges } from "./exchanges.js";
import { Log } from "./log.js";
import { Overview } from "./overview.js";
import { ErrorMessage, Form, Name, pageUrl } from "./components.js";
import { Links } from "./links.js";
import { Policies } from "./policies.js";
import { MajorityBanner } from "./problems.js";
import { Processors } from "./processors.js";
import { clearRecentMessages } from "./publish.js";
import { Queue } from "./queue.js";
import { Queues } from "./queues.js";
import { Search } from "./search.js";
import { CallPage, Tasks } from "./tasks.js";
import { Trace } from "./trace.js";
import { User, Users } from "./users.js";
import { escapeHidden } from "./values.js";
import { VirtualHosts } from "./vhosts.js";
import { WorkflowRun, Workflows } from "./workflows.js";

/** The pages by the first segment of their URL: `[title, list component, detail component]`. */
const PAGES = {
  overview: ["Overview", Overview],
  trace: ["Find by ID", Trace],
  queues: ["Queues", Queues, Queue],
  search: ["Search in queues", Search],
  dead: ["Dead letters", DeadLetters],
  delayed: ["Delayed", Delayed],
  tasks: ["Tasks", Tasks, CallPage],
  workflows: ["Workflows", Workflows, WorkflowRun],
  exchanges: ["Exchanges", Exchanges, Exchange],
  connections: ["Connections", Connections, Connection],
  channels: ["Channels", Channels],
  cluster: ["Cluster", Cluster],
  log: ["Log", Log, Audit],
  policies: ["Policies", Policies],
  processors: ["Processors", Processors],
  links: ["Links", Links],
  users: ["Users", Users, User],
  vhosts: ["Virtual hosts", VirtualHosts],
  definitions: ["Definitions", Definitions],
};
/** The menu: `[heading, pages]` for each group. */
const MENU = [
  ["", ["overview", "trace"]],
  ["Messages", ["queues", "exchanges", "search", "dead", "delayed", "processors", "links"]],
  ["Work", ["tasks", "workflows"]],
  ["Clients", ["connections", "channels"]],
  ["Nodes", ["cluster", "log"]],
  ["Administration", ["policies", "users", "vhosts", "definitions"]],
];
/** A user needs one of the listed tags to open these pages. */
const REQUIRED_TAGS = {
  log: ["monitoring", "administrator"],
  "log/audit": ["administrator"],
  processors: ["policymaker", "administrator"],
  links: ["policymaker", "monitoring", "administrator"],
  users: ["administrator"],
  vhosts: ["administrator"],
  definitions: ["administrator"],
};
/** The menu also leaves out the pages that would show a user little. */
const MENU_TAGS = {
  ...REQUIRED_TAGS,
  cluster: ["monitoring", "administrator"],
  policies: ["policymaker", "administrator"],
};
const TOAST_DURATION_MS = 6000;

/** Parse the URL's fragment into path segments and a query. */
function currentRoute() {
  const [names, search = ""] = location.hash.slice(1).split("?");
  const parts = names.split("/").slice(1).map(decodeName);
  return {
    names: parts[0] ? parts : ["overview"],
    query: Object.fromEntries(new URLSearchParams(search)),
  };
}

function decodeName(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name; // a hand-typed URL may contain invalid escapes
  }
}

function useEvent(name, listener) {
  useEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  }, []);
}

function App() {
  const [user, setUser] = useState(undefined);
  const [route, setRoute] = useState(currentRoute);
  const [error, setError] = useState(null);
  const [loginError, setLoginError] = useState(null);
  useEvent("hashchange", () => setRoute(currentRoute()));
  useEffect(() => {
    const showLogin = (failure) => {
      setLoginError(failure);
      setUser(null);
    };
    if (isBackFromProvider()) finishProviderLogin().then(setUser, showLogin);
    else fetchSession().then(setUser, setError);
  }, []);
  useEvent("leveret-logout", () => setUser(null));
  useEvent("leveret-user", (event) => setUser(event.detail));
  if (error) return html`<main class="login"><${ErrorMessage} error=${error} /></main>`;
  if (user === undefined) return null;
  if (user === null)
    return html`<${LogIn} onDone=${setUser} error=${loginError} onError=${setLoginError} />`;
  return html`<${Layout} key=${user.name} session=${user} route=${route} />`;
}

function LogIn({ onDone, error, onError }) {
  const [methods, setMethods] = useState(null);
  useEffect(
    () => void fetchLoginMethods().then(setMethods, () => setMethods({ password: true })),
    [],
  );
  useEffect(() => {
    document.title = "Log in · Leveret";
    document.querySelector("input, button")?.focus();
  }, [methods]);
  useEffect(() => () => onError(null), []);
  if (!methods) return null;
  const fields = [
    { name: "username", label: "User", isRequired: true },
    { name: "password", label: "Password", type: "password" },
  ];
  const run = async ({ username, password }) => onDone(await logIn(username, password));
  return html`<main class="login">
    <h1><img src="icon.svg" alt="" /> Leveret</h1>
    ${error && html`<${ErrorMessage} error=${error} />`}
    ${
      methods.oauth2 &&
      html`<button type="button" class="main" onClick=${() => goToProvider().catch(onError)}>
        Log in with single sign-on
      </button>`
    }
    ${methods.password && html`<${Form} fields=${fields} submitLabel="Log in" action=${run} />`}
    ${
      methods.is_internal_only &&
      html`<p class="quiet">
        A new broker has the user <b>guest</b> with the password <b>guest</b>, who can log in${" "}
        only from the broker's own machine.
      </p>`
    }
    ${
      !methods.password &&
      !methods.oauth2 &&
      html`<p class="quiet">
        This broker accepts only tokens. To log in here, an operator must set${" "}
        <code>oauth2.client_id</code>.
      </p>`
    }
  </main>`;
}

/** Return the user with the current tags, which an administrator may change during a session. */
function useCurrentUser(session, route) {
  const [tags, setTags] = useState(session.tags);
  useEffect(() => {
    get("/whoami").then(
      (me) => me.name === session.name && setTags(me.tags),
      () => {}, // the page reports an outage or an ended session itself
    );
  }, [route.names[0]]);
  return { ...session, tags };
}

const hasOneOf = (user, tags) => !tags || tags.some((tag) => user.tags.includes(tag));

function Layout({ session, route }) {
  const user = useCurrentUser(session, route);
  const main = useRef(null);
  const [isMenuOpen, setMenuOpen] = useState(false);
  const [name] = route.names;
  const [title, ListPage, DetailPage] = PAGES[name] ?? ["Not found", NotFound];
  const Page = route.names.length > 1 && DetailPage ? DetailPage : ListPage;
  const requiredTags = REQUIRED_TAGS[route.names.join("/")] ?? REQUIRED_TAGS[name];
  const content = hasOneOf(user, requiredTags)
    ? html`<${Page} key=${route.names.join("/")} ...${route} user=${user} />`
    : html`<h1>${title}</h1><p>For this page, you need the tag ${requiredTags.join(" or ")}.</p>`;
  useEffect(() => {
    document.title = escapeHidden(
      `${[...route.names.slice(1).reverse(), title].join(" · ")} · Leveret`,
    );
    scrollTo(0, 0);
    setMenuOpen(false);
  }, [route.names.join("/")]);
  const skipToMain = (event) => {
    event.preventDefault();
    main.current.focus();
  };
  const endSession = () => {
    clearRecentMessages();
    logOut();
  };
  return html`<a class="skip" href="#main" onClick=${skipToMain}>Skip to the page</a>
    <header class=${isMenuOpen && "open"}>
      <a class="brand" href=${pageUrl(["overview"])}><img src="icon.svg" alt="" /> Leveret</a>
      <button type="button" class="menu" aria-expanded=${isMenuOpen}
          onClick=${() => setMenuOpen(!isMenuOpen)}>
        Menu
      </button>
      <nav aria-label="Pages">
        ${MENU.map(
          ([heading, keys]) =>
            html`<${MenuGroup} key=${heading} heading=${heading} keys=${keys} current=${name}
              user=${user} />`,
        )}
      </nav>
      <div class="user">
        <span title=${`Tags: ${user.tags.join(", ")}`}><${Name} value=${user.name} /></span>
        <${ThemeSelect} />
        <button type="button" onClick=${endSession}>Log out</button>
      </div>
    </header>
    <main id="main" ref=${main} tabindex="-1">
      <${OutageBanner} />
      ${name !== "overview" && html`<${MajorityBanner} />`}
      ${content}
    </main>
    <${Toast} />`;
}

function MenuGroup({ heading, keys, current, user }) {
  const allowed = keys.filter((key) => hasOneOf(user, MENU_TAGS[key]));
  return (
    allowed.length > 0 &&
    html`<div role="group" aria-label=${heading || undefined}>
      ${heading && html`<small aria-hidden="true">${heading}</small>`}
      ${allowed.map(
        (key) =>
          html`<a key=${key} href=${pageUrl([key])}
              aria-current=${key === current ? "page" : undefined}>
            ${PAGES[key][0]}
          </a>`,
      )}
    </div>`
  );
}

const NotFound = () =>
  html`<h1>Not found</h1>
    <p>There is no such page. <a href=${pageUrl(["overview"])}>Go to the overview</a>.</p>`;

function ThemeSelect() {
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const changeTheme = (event) => {
    const selected = event.target.value;
    localStorage.setItem("leveret-theme", selected);
    document.documentElement.dataset.theme = selected;
    setTheme(selected);
    dispatchEvent(new Event("leveret-theme"));
  };
  return html`<select aria-label="Colours" value=${theme} onChange=${changeTheme}>
    <option value="">System colours</option>
    <option value="light">Light</option>
    <option value="dark">Dark</option>
  </select>`;
}

/** Shows a warning while this node is unreachable, with links to the other nodes' pages. */
function OutageBanner() {
  const [isUp, setUp] = useState(true);
  const [otherUrls, setOtherUrls] = useState([]);
  useEvent("leveret-connection", (event) => setUp(event.detail));
  useEffect(() => {
    get("/overview").then(
      (overview) => setOtherUrls(otherNodeUrls(overview)),
      () => {},
    );
  }, []);
  if (isUp) return null;
  return html`<div class="failure outage" role="alert">
    <strong>This node does not answer. The numbers below are old.</strong>
    ${
      otherUrls.length > 0 &&
      html`<p>
        You can use this page on another node:${" "}
        ${otherUrls.map((url) => html` <a key=${url} href=${url}>${url}</a>`)}
      </p>`
    }
  </div>`;
}

const otherNodeUrls = (overview) =>
  (overview.contexts ?? [])
    .filter((context) => context.node !== overview.node)
    .map(
      (context) =>
        `${context.ssl ? "https" : "http"}://` +
        `${context.ip.includes(":") ? `[${context.ip}]` : context.ip}:${context.port}` +
        context.path.replace(/\/?$/, "/"),
    );

function Toast() {
  const [text, setText] = useState("");
  const timer = useRef(0);
  useEvent("leveret-toast", (event) => {
    setText(event.detail);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setText(""), TOAST_DURATION_MS);
  });
  return html`<div class="toast" role="status">${text && html`<p>${text}</p>`}</div>`;
}

render(html`<${App} />`, document.body);
