// The web page for operators. It sends requests only to the API beside it.

const $ = (id) => document.getElementById(id);
const SVG = "http://www.w3.org/2000/svg";
const POINTS = 180;
const SHOWN = 500; // characters of a value, until the user expands it
const VIEWS = { members: null, data: () => showData(), log: () => showLog(), settings: () => showSettings() };
const RANK = ["", "read", "write", "admin"];

let me = { role: "", caller: "" };
let cluster = null; // as /v1/status gives it
let points = {}; // by member: [writes per second, ms of a write to the disk, ms of a commit, lag]
const rows = new Map();
const databaseRows = new Map();

// Creating elements -------------------------------------------------------------------------------------------------

function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (value !== null && value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null));
  return element;
}

function setText(element, text) { // only what changes: the rest stays selected, and is not read out again
  if (element.textContent !== text) element.textContent = text;
}

// Characters that are invisible, end a line, or change the direction of text are shown as their numbers.
const HIDDEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u00ad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]/u;
const HIDDEN_IN_NAMES = new RegExp(HIDDEN.source.replace("\\u0008\\u000b-", ""), "u");

function visible(text, hidden = HIDDEN) {
  return text.split(new RegExp(`(${hidden.source})`, "u")).filter(Boolean).map((part) =>
    hidden.test(part) ? make("span", { class: "hidden" }, `U+${part.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`) : part);
}

function nameOf(text) {
  const isBlank = text.trim() === ""; // or there would be nothing to see, and to press
  return make("bdi", { class: "name" }, ...(isBlank ? [make("span", { class: "hidden" }, text ? plural(text.length, "blank", "blanks") : "no characters")] : visible(text, HIDDEN_IN_NAMES)));
}

const breakable = (text) => text.split(/(?<=[._:-])/).flatMap((part) => [part, make("wbr")]); // where a phone may break it

const count = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const number = (value) => (value === null || value === undefined ? "–" : value < 10 ? short.format(value) : count.format(value));
const plural = (value, one, many) => `${count.format(value)} ${value === 1 ? one : many}`;

function size(bytes) {
  const unit = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  return `${short.format(bytes / 1024 ** unit)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

// Requests to the API ------------------------------------------------------------------------------------------------

function headers() {
  const token = sessionStorage.getItem("geraft token");
  return token ? { Authorization: `Bearer ${token}` } : {};
}

async function ask(method, path, body) {
  const sent = { method, headers: headers() };
  if (body !== undefined) {
    sent.body = JSON.stringify(body);
    sent.headers["Content-Type"] = "application/json";
  }
  const answer = await fetch(`v1/${path}`, sent);
  if (!answer.ok) throw new Error(await problem(answer));
  return answer;
}

const get = async (path) => (await ask("GET", path)).json();

async function problem(answer) {
  const text = await answer.text();
  try {
    return JSON.parse(text).detail;
  } catch { // errors of the port itself are not JSON
    return text.trim() || `${answer.status} ${answer.statusText}`;
  }
}

// Events from the server ------------------------------------------------------------------------------------------

async function* events(stream) { // as EventSource, which can send no token
  const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    text += value;
    let end;
    while ((end = text.indexOf("\n\n")) >= 0) {
      const lines = text.slice(0, end).split("\n");
      text = text.slice(end + 2);
      const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
      if (field("event")) yield { name: field("event"), id: field("id"), data: JSON.parse(field("data")) };
    }
  }
}

async function watch() {
  let last = "0";
  for (;;) {
    try {
      const answer = await fetch("v1/events", { headers: { ...headers(), "Last-Event-ID": last } });
      if (answer.status === 401) return enter();
      if (!answer.ok) throw new Error(await problem(answer));
      for await (const { name, id, data } of events(answer.body)) {
        if (name === "history") points = data;
        if (name === "status") showStatus(data);
        if (name === "event") {
          last = id;
          showEvent(data);
        }
        live("live", "Live");
      }
      throw new Error("the stream has ended");
    } catch (error) {
      lost(error);
    }
    await new Promise((again) => setTimeout(again, 1500));
  }
}

function live(state, text) {
  $("link").className = state;
  setText($("link"), text);
}

function lost(error) {
  live("lost", "Not connected");
  const others = (cluster?.members ?? []).filter((member) => member.address !== location.host);
  const isNode = others.length < (cluster?.members ?? []).length; // else the page is served by something else
  $("summary").dataset.state = "silent";
  setText($("state"), isNode ? "This node does not answer" : "The page has lost its connection");
  setText($("voters"), "");
  setText($("backup"), "");
  $("why").replaceChildren(
    `It is tried again all the time. What is shown below is old. ${isNode && others.length ? "The other members have this page, too: " : ""}`,
    ...(isNode ? others : []).flatMap((member) => [make("a", { href: `${location.protocol}//${member.address}/` }, member.id), " "]),
  );
  console.info(`not connected: ${error.message}`);
}

// Members -----------------------------------------------------------------------------------------------------------

function showStatus(status) {
  cluster = status;
  for (const member of status.members) {
    const latency = member.latency_ms ?? {};
    const line = (points[member.id] ??= []);
    line.push([member.commits_per_second ?? null, latency.log_write?.p50 ?? null, latency.commit?.p50 ?? null, member.lag_entries]);
    if (line.length > POINTS) line.shift();
  }
  const total = status.members.length;
  const voters = status.members.filter((member) => member.voter).length;
  $("summary").dataset.state = status.state;
  document.title = `${status.leader_id || "no leader"} · geraft`;
  const heads = { silent: "No member answers", "no leader": "No leader: nothing can be written" };
  const { survives, reason } = status.survival;
  const fault = status.state === "faulty" ? `, ${survives ? "but" : "and"} has a fault` : "";
  $("summary").dataset.survives = survives;
  setText($("state"), heads[status.state] ?? `The cluster ${survives ? "survives" : "does not survive"} the loss of a machine${fault}`);
  setText($("voters"), status.leader_id ? `${reason}. ${status.leader_id} leads term ${status.term}.` : "");
  setText($("backup"), status.answering ? `Continuous backup: ${status.backup || "none"}.` : "");
  const explanation = status.leader_id ? `${status.leader_id} ${status.explanation}` : status.explanation;
  // The leader's explanation already names the members that lag.
  const slow = status.slow.filter((one) => one.cause !== "lag").map((one) => `${one.id}: ${one.sentence}`);
  const amiss = [explanation, ...slow].join("; ");
  setText($("why"), status.state === "well" ? "" : amiss);
  setText($("about"), `${plural(voters, "voter", "voters")}${total > voters ? `, ${plural(total - voters, "learner", "learners")}` : ""} · ${status.app} · cluster ${status.cluster_id}`);

  const most = [0, 1, 2].map((which) => Math.max(...Object.values(points).flat().map((point) => point[which] ?? 0), which ? 1 : 10));
  for (const [id, row] of rows) {
    if (!status.members.some((member) => member.id === id)) {
      row.element.remove();
      rows.delete(id);
    }
  }
  for (const member of status.members) {
    if (!rows.has(member.id)) rows.set(member.id, newRow(member.id));
    showMember(rows.get(member.id), member, status, most);
  }
  showDatabases(status.databases ?? []);
}

function showDatabases(databases) {
  $("databases").hidden = !databases.length;
  if (databases.map((one) => one.name).join() !== [...databaseRows.keys()].join()) {
    databaseRows.clear();
    for (const { name } of databases) {
      const figures = ["Size", "Commits", "Waiting writers"].map((label) => make("td", { role: "cell", class: "number", "data-label": label }));
      databaseRows.set(name, make("tr", { role: "row" }, make("td", { role: "cell" }, make("strong", {}, name)), ...figures, make("td", { role: "cell", "data-label": "Write lease" })));
    }
    $("databases").tBodies[0].replaceChildren(...databaseRows.values());
  }
  for (const database of databases) {
    const [, bytes, commits, waiting, lease] = databaseRows.get(database.name).cells;
    setText(bytes, size(database.size_bytes));
    setText(commits, count.format(database.commits));
    setText(waiting, count.format(database.waiting_writers));
    if (lease.dataset.holder !== database.holder) lease.replaceChildren(...(database.holder ? ["held by ", nameOf(database.holder)] : ["free"]));
    lease.dataset.holder = database.holder;
  }
}

function newRow(id) {
  const cell = (label, ...children) => make("td", { role: "cell", "data-label": label || null }, ...children);
  const plot = () => {
    const figure = make("span");
    const svg = document.createElementNS(SVG, "svg");
    svg.setAttribute("class", "line");
    svg.setAttribute("viewBox", "0 0 100 20");
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("aria-hidden", "true");
    const [area, line] = ["area", ""].map((name) => {
      const path = document.createElementNS(SVG, "path");
      if (name) path.setAttribute("class", name);
      svg.append(path);
      return path;
    });
    return { element: make("div", { class: "plot" }, figure, svg), figure, area, line };
  };
  const row = {
    name: make("strong", {}, id), address: make("small", { class: "address" }), note: make("small", { class: "note" }), role: make("span"),
    term: make("small"), lag: make("span"), plots: [plot(), plot(), plot()], log: make("span"), snapshot: make("small"), free: make("small"),
    change: make("button", { type: "button", "data-needs": "admin", onclick: () => changeMember(id) }, "Change"),
  };
  row.change.setAttribute("aria-label", `Change ${id}`);
  const lag = cell("Lag", row.lag);
  lag.className = "number";
  row.element = make("tr", { role: "row" }, cell("", row.name, row.address, row.note), cell("", row.role, row.term), lag,
    cell("Writes", row.plots[0].element), cell("Disk", row.plots[1].element, row.free), cell("Commit", row.plots[2].element),
    cell("Log and snapshot", row.log, row.snapshot), cell("", row.change));
  $("rows").append(row.element);
  allow(row.element);
  return row;
}

function showMember(row, member, status, most) {
  const latency = member.latency_ms ?? {};
  const gone = member.role === "unreachable";
  const slow = status.slow.find((one) => one.id === member.id);
  if (row.address.textContent !== member.address) row.address.replaceChildren(...breakable(member.address));
  setText(row.note, member.troubles.join("; ") || (slow ? `slow: ${slow.sentence}` : ""));
  row.note.className = member.troubles.length ? "note bad" : "note";
  setText(row.role, !member.voter && member.role === "follower" ? "learner" : member.role.replace("_", "-"));
  row.role.className = `role ${member.role}`;
  row.role.title = member.carrier ? `The leader reaches it by ${member.carrier}${member.carrier.endsWith("TLS") ? "" : ", not encrypted"}.` : "";
  setText(row.term, gone ? "" : `term ${member.term}`);
  setText(row.lag, member.lag_entries === null ? "–" : count.format(member.lag_entries));
  const figures = [
    gone ? "–" : `${number(member.commits_per_second)}/s`,
    latency.log_write ? `${number(latency.log_write.p50)} ms` : "–",
    latency.commit ? `${number(latency.commit.p50)} ms` : "–",
  ];
  row.plots.forEach((plot, which) => {
    setText(plot.figure, figures[which]);
    draw(plot, (points[member.id] ?? []).map((point) => point[which]), most[which]);
  });
  setText(row.free, gone || member.disk_free_bytes === null ? "" : `${size(member.disk_free_bytes)} free`);
  setText(row.log, gone ? "–" : `${size(member.log_size_bytes)}, ${plural(member.log_entries, "entry", "entries")}`);
  setText(row.snapshot, gone ? "" : member.snapshot_index ? `${size(member.snapshot_size_bytes)} up to ${count.format(member.snapshot_index)}` : "no snapshot yet");
}

function draw(plot, values, most) {
  const step = 100 / (Math.max(values.length, 24) - 1);
  let line = "", area = "", begun = null, x = 0;
  values.forEach((value, at) => {
    const known = value !== null;
    if (known) {
      x = (100 - (values.length - 1 - at) * step).toFixed(1);
      const point = `${x} ${(19 - (18 * value) / most).toFixed(1)}`;
      line += begun === null ? `M${point}h.1` : `L${point}`; // one alone is a dot
      area += begun === null ? `M${x} 20L${point}` : `L${point}`;
      begun ??= x;
    }
    if (begun !== null && (!known || at === values.length - 1)) { // where nothing is known there is a gap
      area += `L${x} 20Z`;
      begun = null;
    }
  });
  plot.line.setAttribute("d", line);
  plot.area.setAttribute("d", area);
  plot.line.parentNode.classList.toggle("none", line === "");
}

function showEvent({ at, kind, sentence: message }) {
  const time = new Date(at * 1000);
  const isToday = time.toDateString() === new Date().toDateString();
  const shown = isToday ? time.toLocaleTimeString("en-GB") : time.toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });
  $("events").prepend(make("li", {}, make("time", { datetime: time.toISOString() }, shown), make("span", { class: kind }, ...visible(message))));
  $("no-events").hidden = true;
  while ($("events").children.length > 200) $("events").lastChild.remove();
}

// Changes: each shows its effect first, and how to undo it ----------------------------------------------------------

function changeMember(id) {
  const member = cluster.members.find((one) => one.id === id);
  const leader = cluster.leader_id;
  const cost = member.voter ? costOfLosing(id) : "";
  const path = `members/${encodeURIComponent(id)}`;
  const hand = (to, from) => ({
    title: `Make ${to} the leader`, description: `${from || "The leader"} hands over to ${to}. Writes wait for a moment, and none is lost.`,
    run: () => ask("POST", "leader", { to }), doneText: `${to} leads now`, undo: from ? () => hand(from, "") : null,
  });
  const promote = { title: `Make ${id} a voter`, description: `It gets a vote once it has caught up. A majority then needs ${id} among the others.`,
    run: () => ask("POST", `${path}/promote`, {}), doneText: `${id} is a voter`, undo: () => demote };
  const demote = { title: `Make ${id} a learner`, description: `It keeps a copy of everything, and does not vote any more.${id === leader ? " It hands leadership over first." : ""}${cost}`,
    run: () => ask("POST", `${path}/demote`, {}), doneText: `${id} is a learner`, undo: () => promote };
  const choices = [
    id !== leader && member.voter ? hand(id, leader) : null,
    { title: `Make a snapshot on ${id}`, description: "It writes its state down beside its normal work. The log before it is cut off soon after.",
      run: () => ask("POST", `${path}/snapshot`, {}), doneText: `${id} has a snapshot` },
    member.voter ? demote : promote,
    { title: `Remove ${id}`, grave: true, description: `It will no longer be a member${id === leader ? ", and hands leadership over first" : ""}.${cost} The cluster has one copy of its data less. This can't be undone: to bring it back, start it over an empty store with --join.`,
      run: () => ask("DELETE", path), doneText: `${id} was removed` },
  ].filter(Boolean);
  open(`Change ${id}`, make("div", { class: "choices" }, ...choices.map((choice) =>
    make("button", { type: "button", onclick: () => confirm(choice) }, choice.title))), end(button("Close", close)));
}

function costOfLosing(id) { // a voter
  const voters = cluster.members.filter((one) => one.voter && one.id !== id);
  const silent = voters.filter((one) => one.role === "unreachable");
  const bears = Math.floor((voters.length - 1) / 2);
  if (!voters.length) return " It is the last voter: the cluster refuses that.";
  if (2 * (voters.length - silent.length) <= voters.length) return ` Too few voters are left that answer: nothing could be written any more until ${silent.map((one) => one.id).join(", ")} ${silent.length === 1 ? "is" : "are"} back.`;
  const then = bears ? `goes on as long as no more than ${bears} of them ${bears === 1 ? "fails" : "fail"}` : "stands still as soon as one of them fails";
  const now = silent.length ? ` ${silent.map((one) => one.id).join(", ")} ${silent.length === 1 ? "does" : "do"} not answer already.` : "";
  return ` ${plural(voters.length, "voter is", "voters are")} left, and the cluster ${then}.${now}`;
}

function confirm(change) {
  const go = button(change.title, () => carryOut(change, go), change.grave ? "grave" : "main");
  open(change.title, make("p", {}, change.description), make("p", { class: "error", role: "alert" }), end(button("Cancel", close), go));
  go.focus();
}

async function carryOut(change, pressed) {
  const error = $("dialog").querySelector(".error");
  if (pressed) pressed.disabled = true;
  if (error) error.textContent = "";
  try {
    const answer = await change.run();
    close();
    const back = change.undo ? button("Undo", () => confirm(change.undo(answer)), "plain") : null;
    showNotice(change.doneText, back);
    return true;
  } catch (raised) {
    if (pressed) pressed.disabled = false;
    if (error) error.textContent = raised.message;
    return false;
  }
}

function addMember() {
  const id = make("input", { required: true, autocomplete: "off", name: "id" });
  const address = make("input", { required: true, autocomplete: "off", placeholder: "10.0.0.4:7001", name: "address" });
  const learner = make("input", { type: "checkbox" });
  const go = make("button", { class: "main" }, "Add it");
  const form = make("form", {}, make("p", {}, "It must run at the address, started with --join. It gets a copy of everything, and then a vote."),
    make("label", {}, "Name", id), make("label", {}, "Address", address), make("label", { class: "check" }, learner, "It stays a learner, without a vote"),
    make("p", { class: "error", role: "alert" }), end(button("Cancel", close), go));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const name = id.value.trim();
    const removal = { title: `Remove ${name}`, grave: true, description: "It will no longer be a member.", run: () => ask("DELETE", `members/${encodeURIComponent(name)}`), doneText: `${name} was removed` };
    carryOut({ run: () => ask("POST", "members", { id: name, address: address.value.trim(), learner: learner.checked }), doneText: `${name} is a member`, undo: () => removal }, go);
  });
  open("Add a member", form);
  id.focus();
}

const backUp = () => confirm({
  title: "Back up", description: "The leader makes a snapshot beside its normal work and sends it. The file has all data of the cluster; geraft restore makes a new one of it.",
  doneText: "The backup is among your downloads",
  run: async () => {
    const answer = await ask("POST", "backup", {});
    const url = URL.createObjectURL(await answer.blob());
    make("a", { href: url, download: `${cluster.cluster_id}-${new Date().toISOString().slice(0, 16).replace(":", "")}.geraft` }).click();
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
  },
});

// Dialogs and messages ------------------------------------------------------------------------------

const button = (text, onclick, kind = "") => make("button", { type: "button", class: kind || null, onclick }, text);
const end = (...buttons) => make("div", { class: "end" }, ...buttons);
const close = () => $("dialog").close();

function open(title, ...content) {
  $("dialog").replaceChildren(make("h2", { id: "dialog-title" }, title), ...content);
  if (!$("dialog").open) $("dialog").showModal();
}

function showNotice(message, action) {
  const shown = make("div", {}, make("span", {}, message), action, button("Close", () => shown.remove(), "plain"));
  $("toast").replaceChildren(shown);
  const leave = () => (shown.matches(":hover, :focus-within") ? setTimeout(leave, 5000) : shown.remove());
  setTimeout(leave, 30_000); // by then more may have changed than the button can undo
}

// Data, log, settings -----------------------------------------------------------------------------------------------

function table(kind, columns, ...made) {
  return make("table", { class: kind }, make("thead", {}, make("tr", {}, ...columns.map((name) => make("th", { scope: "col" }, name)))), make("tbody", {}, ...made));
}

const cells = (...parts) => make("tr", {}, ...parts.map((part) => make("td", {}, part)));
function code(text) {
  const element = make("bdi", { class: "code" }, ...visible(text.slice(0, SHOWN)));
  if (text.length > SHOWN) element.append("… ", button(`Show all ${count.format(text.length)} characters`, () => element.replaceChildren(...visible(text)), "plain"));
  return element;
}

const shown = (value) => (typeof value === "string" ? value : JSON.stringify(value));

async function fill(place, load) { // one page; where there is more, a button for it
  place.replaceChildren(make("p", { class: "empty" }, "Loading"));
  let body = null;
  const next = async (from) => {
    try {
      const page = await load(from);
      if (body) body.append(...page.rows);
      else {
        body = page.rows.length ? table(page.kind, page.columns, ...page.rows) : make("p", { class: "empty" }, page.empty);
        place.replaceChildren(...(page.head ?? []), body);
        body = body.tBodies?.[0];
      }
      place.querySelector(".more")?.remove();
      if (page.next !== null) place.append(make("button", { type: "button", class: "more", onclick: () => next(page.next) }, "More"));
    } catch (error) {
      place.replaceChildren(make("p", { class: "error", role: "alert" }, error.message), button("Try again", () => fill(place, load)));
    }
  };
  await next(null);
}

const query = (values) => new URLSearchParams(Object.entries(values).filter(([, value]) => value !== null)).toString();

async function showData() {
  const place = $("data-list");
  const prefix = $("prefix").value;
  const app = cluster?.app ?? (await get("status")).app;
  if (app === "KeyValueApp") {
    return fill(place, async (after) => {
      const { pairs, next } = await get(`kv?${query({ prefix, after })}`);
      return { kind: "data", columns: ["Key", "Value"], next, empty: prefix ? "No key begins so." : "There are no keys yet. geraft kv put color green adds one.",
        rows: pairs.map((pair) => cells(nameOf(pair.key), code(pair.value ?? `${pair.value_base64} (base64)`))) };
    });
  }
  if (!app.startsWith("object ")) {
    return place.replaceChildren(make("p", { class: "empty" }, `${app ? `The cluster runs ${app}, an app of your own` : "The members do not tell which app they run"}: only its own queries can show what it holds. The log has its commands.`));
  }
  return fill(place, async (after) => {
    const { structures, next } = await get(`structures?${query({ prefix, after })}`);
    return { kind: "data", columns: ["Name", "Kind"], next, empty: prefix ? "No structure begins so." : "There are no structures yet.",
      rows: structures.map((one) => cells(button(nameOf(one.name), () => showStructure(one.name), "plain"), one.kind)) };
  });
}

function showStructure(name) {
  const head = [make("p", { class: "row" }, button("All structures", showData), make("strong", {}, nameOf(name)))];
  return fill($("data-list"), async (from) => {
    const found = await get(`structure?${query({ name, from })}`); // in a path a browser would change some names
    if (found.items) {
      return { head, kind: "data", columns: found.columns, next: found.next, empty: "It is empty.", rows: found.items.map((item) => cells(...item.map((part) => code(shown(part))))) };
    }
    const facts = Object.entries(found.facts ?? {});
    return { head, kind: "data", columns: ["What", "How it is"], next: null, empty: `A ${found.kind}.`, rows: facts.map(([what, value]) => cells(what, code(shown(value)))) };
  });
}

const showLog = () => fill($("log-list"), async (before) => {
  const page = await get(`log?${query({ before })}`);
  const rows = page.entries.map((entry) => cells(count.format(entry.index), `${new Date(entry.at * 1000).toLocaleString("en-GB")} · term ${entry.term}`,
    make("div", {}, code(entry.command || `${size(entry.size_bytes)} that only the app understands`), entry.refused ? make("small", { class: "note bad" }, `refused: ${entry.refused}`) : null)));
  const gone = page.gone_upto >= page.first ? ` What came up to entry ${count.format(page.gone_upto)} is in a snapshot by now.` : "";
  return { kind: "log", columns: ["Entry", "Written", "Command"], next: page.next, rows, empty: `There are no commands here.${gone}` };
});

const showSettings = () => fill($("settings-list"), async () => {
  const { settings } = await get("settings");
  const rows = settings.map((setting) => {
    const values = Object.values(setting.values);
    const same = values.every((value) => value === values[0]);
    const value = same ? inUnit(values[0], setting.unit) : Object.entries(setting.values).map(([id, one]) => `${inUnit(one, setting.unit)} on ${id}`).join(", ");
    const change = setting.tunable ? make("button", { type: "button", "data-needs": "admin", "aria-label": `Change ${setting.name}`, onclick: () => tune(setting, values[0]) }, "Change") : make("small", {}, "read at the start");
    return cells(make("div", {}, make("span", { class: "code" }, ...breakable(setting.name)), make("small", { class: "means" }, setting.means)), make("span", { class: same || !setting.equal_on_all ? null : "error" }, value + (same || !setting.equal_on_all ? "" : ": must be equal")), change);
  });
  rows.forEach(allow);
  return { kind: "settings", columns: ["Setting", "Value", "Change"], next: null, rows, empty: "No member answers." };
});

function inUnit(value, unit) {
  if (value === null || value === undefined) return "not known";
  if (unit === "bytes") return value >= 1024 ? `${size(value)} (${value})` : `${value} bytes`;
  return unit ? `${value} ${unit === "seconds" ? "s" : unit}` : `${value}`;
}

function tune({ name, unit, means }, now) {
  const value = make("input", { type: "number", step: "any", required: true, value: now });
  const go = make("button", { class: "main" }, "Set it");
  const change = (to, from) => ({
    title: `Set ${name} to ${to}`, description: `On every member, until it restarts. It is ${from} now.`, doneText: `${name} is ${to}`,
    run: async () => {
      await ask("PATCH", "settings", { settings: { [name]: to } });
      showSettings();
    },
    undo: () => change(from, to),
  });
  const form = make("form", {}, make("p", {}, "It holds on every member at once, until that restarts."), make("p", {}, means), make("label", {}, unit ? `${name}, in ${unit}` : name, value), make("p", { class: "error", role: "alert" }), end(button("Cancel", close), go));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    carryOut(change(value.valueAsNumber, now), go);
  });
  open(`Change ${name}`, form);
  value.select();
}

// The visitor's role, and the chosen view --------------------------------------------------------------------------------------------

function allow(within) { // what he may not do is not offered
  for (const element of within.querySelectorAll("[data-needs]")) element.hidden = RANK.indexOf(me.role) < RANK.indexOf(element.dataset.needs);
}

function choose() { // which view is shown; gives its name
  const wanted = location.hash.slice(1);
  const view = wanted in VIEWS ? wanted : document.querySelector("main > section:not([hidden])")?.id ?? "members";
  for (const name of Object.keys(VIEWS)) {
    $(name).hidden = name !== view;
    const link = document.querySelector(`nav a[href="#${name}"]`);
    if (name === view) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  return view;
}

const show = () => VIEWS[choose()]?.();

function enter(message = "") {
  for (const name of Object.keys(VIEWS)) $(name).hidden = true;
  $("enter").hidden = false;
  document.querySelector("nav").hidden = true;
  $("enter").querySelector(".error").textContent = message;
  live("", "Not entered");
  $("token").focus();
}

async function begin() {
  const given = /^#token=(.+)$/.exec(location.hash);
  if (given) {
    sessionStorage.setItem("geraft token", decodeURIComponent(given[1]));
    history.replaceState(null, "", location.pathname);
  }
  choose();
  try {
    me = await get("me");
  } catch (error) {
    return enter(error.message);
  }
  if (!me.role) return enter();
  $("enter").hidden = true;
  document.querySelector("nav").hidden = false;
  $("who").textContent = `You have the role ${me.role}.`;
  allow(document);
  show();
  watch();
}

$("enter").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("geraft token", $("token").value.trim());
  begin();
});
$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  showData();
});
document.querySelector("[data-do=add]").addEventListener("click", addMember);
document.querySelector("[data-do=backup]").addEventListener("click", backUp);
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  $("main").focus();
});
addEventListener("hashchange", () => me.role && show());
begin();
