// Polls /view every two seconds and renders it. Data from nodes is never treated as markup: all
// elements are built by element() below, and the Content Security Policy blocks anything else.
"use strict";

const POLL_INTERVAL_MS = 2000;
const FETCH_TIMEOUT_MS = 4000;
// One slow response is not enough to make the data stale.
const STALE_AFTER_MS = POLL_INTERVAL_MS + FETCH_TIMEOUT_MS + 1000;
const MAX_INSTANCE_CHARACTERS = 24; // the row's tooltip shows the full name
const MAX_LIST_CHARACTERS = 90; // about three lines on a phone
const MAX_NAME_CHARACTERS = 60; // of topics and functions, which also have tooltips
const SVG = "http://www.w3.org/2000/svg";
const STATES = { alive: "alive", suspect: "suspect", dead: "failed", left: "left" };
const HEALTH_ICONS = { healthy: "✓", degraded: "!", unhealthy: "✕" };
// Why the page may be out of date.
const STALE = {
  silent: { icon: "?", badge: "No response", text: "This node is not responding." },
  broken: { icon: "?", badge: "Page error", text: "The page could not be updated. Try reloading it." },
  paused: { icon: "…", badge: "Paused", text: "Updating …" },
};
const EVENT_LABELS = { security: "Security:", loss: "Message loss:", delay: "Delivery delay:" };
const SUBSCRIBER_KINDS = { iterator: "Iterator", client: "Local client" };
const FAILURES = {
  error: "raised", invalid: "with invalid payloads", unanswered: "timed out or rejected",
  timeout: "timed out", no_handler: "found no handler", busy: "rejected as busy",
  unreachable: "unreachable", not_allowed: "not allowed", other: "too large or cut off",
  unconfirmed: "unconfirmed", not_sent: "not sent",
};
// Characters that are invisible or reorder text, and spaces at either end of a name.
const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]|^ | $/gu;

const byId = (id) => document.getElementById(id);
const number = (value, digits = 0) =>
  value.toLocaleString("en", { maximumFractionDigits: digits });
const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

let view = null; // the latest response from /view (see admin/dashboard.py)
let receivedAt = Date.now(); // unlike performance.now(), this clock runs while the machine sleeps
let failure = null; // the entry of STALE for the latest request, or null if it was drawn
let drawnAt = null; // the time of the latest view that was drawn completely, in Unix seconds
let isPolling = false;
let selectedOrigin = null; // the publisher whose route is highlighted

// --- elements -----------------------------------------------------------------------------------

function element(name, attributes = {}, ...children) {
  const isSvg = name.startsWith("svg:");
  const node = isSvg
    ? document.createElementNS(SVG, name.slice(4))
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== null && value !== false) node.setAttribute(key, value);
  }
  node.append(...children.filter((child) => child !== null)); // a string becomes a text node
  return node;
}

// Update the children of `parent` to match `children`. Existing elements are reused where possible,
// so that focus, scroll positions and text selections survive a refresh.
function patchChildren(parent, children) {
  const before = [...parent.childNodes];
  const after = [...children];
  after.forEach((node, index) => {
    const existing = before[index];
    if (existing === undefined) {
      parent.append(node);
    } else if (existing.nodeName !== node.nodeName) {
      existing.replaceWith(node);
    } else if (node.nodeType === Node.TEXT_NODE) {
      if (existing.data !== node.data) existing.data = node.data;
    } else {
      for (const { name } of [...existing.attributes]) {
        if (!node.hasAttribute(name)) existing.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
        if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
      }
      patchChildren(existing, node.childNodes);
    }
  });
  before.slice(after.length).forEach((node) => node.remove());
}

// Like `patchChildren`, for rows that a `data-key` identifies. While the keyboard's focus is on the
// list or in it, the rows keep their order, and new ones are added at the end.
function patchRows(parent, rows) {
  const counts = new Map();
  for (const { dataset } of rows.filter((row) => "key" in row.dataset)) {
    const count = counts.get(dataset.key) ?? 0; // two subscribers can look the same
    counts.set(dataset.key, count + 1);
    dataset.key = `${count} ${dataset.key}`;
  }
  if (!(parent.closest(".scroll") ?? parent).contains(document.activeElement)) {
    patchChildren(parent, rows);
    return;
  }
  const remaining = new Map(rows.map((row) => [row.dataset.key, row]));
  const kept = [];
  for (const existing of [...parent.children]) {
    const { key } = existing.dataset;
    if (key !== undefined && remaining.has(key)) {
      kept.push(remaining.get(key));
      remaining.delete(key);
    } else {
      existing.remove(); // otherwise, the rows below it would each take over another's element
    }
  }
  patchChildren(parent, [...kept, ...remaining.values()]);
}

// --- formatting ---------------------------------------------------------------------------------

// Return a function that labels a member with the last segment of its identity, or with the full
// path if that is ambiguous. If all members share one identity, the label is the instance name.
function makeLabeler() {
  const names = new Map();
  const nameOf = (id) => id.slice(id.lastIndexOf("/") + 1);
  const ids = [...view.members.map(({ id }) => id), ...view.members_silent.first];
  for (const name of ids.map(nameOf)) names.set(name, (names.get(name) || 0) + 1);
  const identities = new Set(ids.map((id) => id.split("#")[0]));
  const shareIdentity = identities.size === 1 && ids.length > 1;
  return (id) => {
    const name = nameOf(id);
    const label = names.get(name) > 1 ? id.split("/").slice(3).join("/") : name;
    const [identity, instance] = label.split("#");
    if (!instance) return label;
    const short = elide(instance, MAX_INSTANCE_CHARACTERS);
    return shareIdentity ? short : `${identity}#${short}`;
  };
}

// The same units and rounding as `format_remaining` in observe/expiry.py, which `status` uses.
function duration(seconds) {
  const fixed = (value, digits) => value.toLocaleString("en",
    { minimumFractionDigits: digits, maximumFractionDigits: digits, roundingMode: "halfEven" });
  if (seconds >= 86400) return `${fixed(seconds / 86400, 1)} days`;
  if (seconds >= 3600) return `${fixed(seconds / 3600, 1)} hours`;
  if (seconds >= 120) return `${fixed(seconds / 60, 0)} minutes`;
  return `${fixed(seconds, 0)} s`;
}

function ago(seconds) {
  return seconds < 1 ? "now" : `${duration(seconds)} ago`;
}

function byteRate(count) {
  const units = ["B", "KB", "MB", "GB"];
  let unit = 0;
  while (count >= 1000 && unit < units.length - 1) {
    count /= 1000;
    unit += 1;
  }
  return `${number(count, count < 10 && unit ? 1 : 0)} ${units[unit]}/s`;
}

function milliseconds(value) {
  return value >= 1000 ? `${number(value / 1000, 1)} s` : `${number(value, value < 10 ? 1 : 0)} ms`;
}

function timeOfDay(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

// --- cluster ------------------------------------------------------------------------------------

const memberCount = () => view.members_alive + view.members_suspect.count +
  view.members_failed.count + view.members_silent.count;

// Return the cluster's problems, each with the first few members or seeds that it concerns.
function clusterProblems(label) {
  const members = (state, { count, first }) =>
    count && { text: `${number(count)} ${state}`, detail: nameList(first.map(label), count) };
  const { silent_seeds: seeds, seed_error: error } = view;
  const seedDetail = nameList(seeds.first, seeds.count) +
    (error ? ` (${elide(error, 2 * MAX_LIST_CHARACTERS)})` : "");
  // A keeper's groups usually have the same keepers, so one of them speaks for all.
  const starved = view.kept_groups.find((kept) => kept.running_keepers === 1 && kept.keepers > 1);
  return [
    members("failed", view.members_failed),
    members("suspect", view.members_suspect),
    members("silent since this node restarted", view.members_silent),
    seeds.count && { text: "No seed has answered", detail: seedDetail },
    starved && { text: `1 of ${starved.keepers} keepers running`, detail: "jobs need 2 by default" },
  ].filter(Boolean);
}

// List as many names as fit in a few lines, and count the rest.
function nameList(names, count = names.length) {
  const shown = names.filter((_, index) =>
    index === 0 || names.slice(0, index + 1).join(", ").length <= MAX_LIST_CHARACTERS);
  const rest = count - shown.length;
  return elide(shown.join(", "), 2 * MAX_LIST_CHARACTERS) + (rest ? ` and ${number(rest)} more` : "");
}

function clusterItems(label) {
  const { members_alive: alive, members_left: left } = view;
  return [
    element("li", {}, element("b", {}, `${number(alive)} of ${plural(memberCount(), "member")} alive`)),
    ...clusterProblems(label).map(({ text, detail }) =>
      element("li", { class: "warning" }, element("b", {}, `${text}: `), detail)),
    ...(left ? [element("li", {}, `${number(left)} ${left === 1 ? "has" : "have"} left`)] : []),
  ];
}

// --- key metrics --------------------------------------------------------------------------------

function sparkline(values) {
  const peak = Math.max(1, ...values);
  const step = 100 / Math.max(1, values.length - 1);
  const points = values.map((value, index) =>
    `${(index * step).toFixed(2)} ${(24 - (22 * value) / peak).toFixed(2)}`);
  return element("svg:svg",
    { viewBox: "0 0 100 25", preserveAspectRatio: "none", "aria-hidden": "true" },
    element("svg:path", { d: points.length > 1 ? `M${points.join("L")}` : "M0 24L100 24" }));
}

function metricCard(label, value, note, { values = null, isWarning = false } = {}) {
  return element("div", {},
    element("dt", {}, label),
    element("dd", { class: isWarning ? "warning" : null }, value),
    element("dd", { class: "muted" }, note),
    values && sparkline(values));
}

function problemCards(backlogs) {
  const { calls, dead_letters: letters } = view.failures;
  const givenUp = view.given_up
    ? `; ${plural(view.given_up, "failed message")} not dead-lettered` : "";
  const recentCard = (label, recent, total, note = "") => metricCard(`${label}, last\u00a05\u00a0min`,
    number(recent), `${number(total)} since startup${note}`, { isWarning: recent > 0 });
  return [
    recentCard("Failed calls", calls.recent, calls.total),
    recentCard("Dead letters", letters.recent, letters.total, givenUp),
    metricCard("Largest backlog", number(Math.max(0, ...backlogs)), "messages waiting"),
    recentCard("Lost or rejected", view.lost_lately, view.lost),
  ];
}

function expiryCard() {
  const timeLeft = (end) => (end > view.at ? duration(end - view.at) : "expired");
  const date = new Date(view.certificate_ends * 1000).toISOString().slice(0, 10);
  const card = metricCard("Certificate expires in", timeLeft(view.certificate_ends), `on ${date}`,
    { isWarning: view.certificate_ends_soon });
  if (view.crl_not_after) {
    const prefix = view.crl_not_after > view.at ? "CRL expires in" : "CRL";
    card.append(element("dd", { class: view.crl_overdue ? "muted warning" : "muted" },
      `${prefix} ${timeLeft(view.crl_not_after)}`));
  }
  return card;
}

function metricCards() {
  const { rates, recent_rates: recent, latency_ms: { half: p50, most: p99 } } = view;
  const links = view.members.filter((member) => member.link);
  const active = links.filter((member) => member.link.carries).length;
  return [
    metricCard("Members alive", number(view.members_alive),
      memberCount() > 1 ? `of ${number(memberCount())}` : "no other members"),
    metricCard("Links", number(links.length),
      `${number(active)} active, ${number(links.length - active)} on standby`),
    expiryCard(),
    metricCard("Latency p50", p50 === null ? "–" : `≤ ${milliseconds(p50)}`,
      p50 === null ? "no messages in the last minute"
        : p99 === null ? "last minute"
          : `last minute; p99 ≤ ${milliseconds(p99)}`),
    metricCard("Delivered", `${number(recent.delivered, 1)} /s`,
      `${plural(view.messages_delivered, "message")} since startup`, { values: rates.delivered }),
    metricCard("Published", `${number(recent.broadcast, 1)} /s`,
      `${plural(view.messages_broadcast, "message")} since startup`, { values: rates.broadcast }),
    metricCard("Network in", byteRate(recent.bytes_in), "", { values: rates.bytes_in }),
    metricCard("Network out", byteRate(recent.bytes_out), "", { values: rates.bytes_out }),
  ];
}

// --- application --------------------------------------------------------------------------------

// A name that an application chose. <bdi> keeps right-to-left text from reordering its neighbors.
function userText(text, tooltip = text) {
  if (text === "") return element("i", {}, "no topic");
  const escape = (value) =>
    value.replace(INVISIBLE, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
  const segments = elide(escape(text), MAX_NAME_CHARACTERS).split(/(?=\.)/); // wrap at the dots
  return element("bdi", { title: escape(tooltip) },
    ...segments.flatMap((segment) => [segment, element("wbr")]));
}

function numberCell(text, isWarning = false) {
  return element("td", { class: isWarning ? "number warning" : "number" }, text);
}

const rateText = (rate) => (rate ? number(rate, rate < 10 ? 1 : 0) : "–");

// A second line in a cell, shown only if `count` is not zero.
function warningNote(count, text) {
  return count ? element("span", { class: "muted note warning" }, text) : null;
}

function topicRow(row) {
  const { topic } = row;
  const privacy = row.readable ? "private" : "private, not readable on this node";
  return element("tr", { class: topic === null ? "other" : null, "data-key": topic },
    element("td", {}, topic === null ? element("i", {}, "other topics") : userText(topic),
      row.private ? element("span", { class: "muted note" }, privacy) : null),
    numberCell(rateText(row.published_per_s)), numberCell(rateText(row.received_per_s)));
}

const note = (...children) => element("span", { class: "muted note" }, ...children);

// The failures of the last minute, by reason. A caller that cancels its request has not failed.
const failuresOf = (row) => Object.entries(row?.failed ?? {}).filter(([why]) => why in FAILURES);
const failedCount = (row) => failuresOf(row).reduce((sum, [, count]) => sum + count, 0);
// Idle rows come last. Sorting by rate would shuffle the others on every update.
const failingFirst = (rows) => [...rows].sort((a, b) => failedCount(b) - failedCount(a) ||
  Boolean(b.queued) - Boolean(a.queued) || Boolean(b.calls) - Boolean(a.calls));

function failureNotes(row) {
  const failures = failuresOf(row).map(([why, count]) => `${number(count)} ${FAILURES[why]}`);
  const totals = [
    row.retries && `${number(row.retries)} ${row.retries === 1 ? "retry" : "retries"}`,
    row.dead_letters && plural(row.dead_letters, "dead letter"),
  ].filter(Boolean);
  const parts = [
    failures.join(", "),
    totals.length && `${totals.join(" and ")} since startup`,
  ].filter(Boolean);
  if (parts.length && row.last_error) parts.push(`last error: ${row.last_error}`);
  return warningNote(failures.length || row.dead_letters, parts.join(" · "));
}

function speedCells(row) {
  // A percentile beyond the histogram's last bucket has no upper bound.
  const latency = (bound) => !row?.calls ? "–"
    : bound === null ? "> 60 s" : `≤ ${milliseconds(bound)}`;
  return [
    element("td", { class: "number rate" }, rateText(row?.calls_per_s)),
    element("td", { class: "number p50" }, latency(row?.p50_ms)),
    element("td", { class: "number p99" }, latency(row?.p99_ms)),
  ];
}

// `row` has no `failed` if this node does not make the calls.
function callCells(row) {
  return [...speedCells(row),
    numberCell(row?.failed ? number(failedCount(row)) : "–", failedCount(row) > 0)];
}

function handlerRow(handler) {
  return element("tr", { "data-key": handler.name },
    element("td", {}, userText(handler.name), failureNotes(handler),
      warningNote(handler.queued, `${number(handler.queued ?? 0)} queued`)),
    ...callCells(handler));
}

function confirmationRow(group) {
  const recent = failuresOf(group).map(([why, count]) => `${number(count)} ${FAILURES[why]}`);
  const failedCell = (why) =>
    numberCell(number(group[why]), why in group.failed || (group.is_failing && group[why] > 0));
  return element("tr", { "data-key": group.name },
    element("td", {}, userText(group.name),
      warningNote(recent.length, `${recent.join(" and ")} in the last minute`)),
    ...speedCells(group),
    numberCell(number(group.confirmed)), failedCell("unconfirmed"), failedCell("not_sent"));
}

function scheduledFact({ scheduled, next_due_s: seconds }) {
  return scheduled && `${number(scheduled)} scheduled, next due in ${duration(Math.max(1, seconds))}`;
}

// A group for which this node keeps jobs, as a publisher or a keeper.
function jobsRow(kept) {
  const facts = [
    plural(kept.replicas, "replica"),
    kept.is_declared ? `outbox ${number(100 * kept.used)}% full`
      : kept.pending && `${number(100 * kept.used)}% of retention used`,
    scheduledFact(kept),
    kept.canceled && `${number(kept.canceled)} canceled`,
  ];
  return element("tr", { "data-key": kept.name },
    element("td", {}, userText(kept.name),
      element("span", { class: kept.problem ? "muted note warning" : "muted note" },
        facts.filter(Boolean).join(" · ")),
      kept.keepers_text ? note(kept.keepers_text) : null,
      warningNote(kept.refused, `${plural(kept.refused, "job")} refused since startup`),
      warningNote(kept.uncopied, `${plural(kept.uncopied, "job")} not copied to this keeper`)),
    numberCell(number(kept.pending)),
    numberCell(number(kept.failed), kept.failed > 0),
    numberCell(!kept.pending && !kept.failed ? "–"
      : kept.oldest_s < 1 ? "< 1 s" : duration(kept.oldest_s)));
}

function jobsRows() {
  return [...view.kept_groups]
    .sort((a, b) => Boolean(b.failed) - Boolean(a.failed) || Boolean(b.problem) - Boolean(a.problem))
    .map(jobsRow);
}

function subscriberName(subscriber) {
  return SUBSCRIBER_KINDS[subscriber.kind] ||
    userText(subscriber.function.replace(/^.*\.(?=.)/s, ""), subscriber.function);
}

function patternList({ patterns, pattern_count: count }) {
  return [...patterns.flatMap((pattern) => [", ", userText(pattern)]).slice(1),
    count > patterns.length ? ` and ${number(count - patterns.length)} more` : null];
}

// This and `groupEntry` return a row of the subscribers' table, with the values to sort it by.
function subscriberEntry(subscriber) {
  const { durable_name: durableName, unread_in_store: unread, dropped, backlog } = subscriber;
  const cell = element("td", {}, subscriberName(subscriber),
    note(...patternList(subscriber), ...(durableName ? [" · durable: ", userText(durableName)] : [])),
    failureNotes(subscriber),
    warningNote(unread, `up to ${number(unread)} more in the store`),
    warningNote(dropped, `${number(dropped)} dropped`));
  const key = JSON.stringify([subscriber.kind, subscriber.index, durableName, subscriber.patterns]);
  return { key, cell, backlog, calls: subscriber };
}

// A group of which this node is a replica.
function groupEntry(group) {
  const { name, backlog, subscriber: calls } = group;
  const dropped = Object.values(group.dropped).reduce((sum, count) => sum + count, 0);
  const facts = [
    plural(group.replicas, "replica"),
    `${number(group.handled)} handled here`,
    group.lent && `${number(group.lent)} lent`,
    group.borrowed && `${number(group.borrowed)} borrowed`,
    group.retrying && `${number(group.retrying)} waiting for a retry`,
    scheduledFact(group),
    group.waits_for?.length && `waiting for ${nameList(group.waits_for.map(makeLabeler()))} to stop`,
    backlog && `oldest message ${number(group.oldest_s, 1)} s`,
  ];
  const cell = element("td", {}, group.is_durable ? "durable group " : "group ", userText(name),
    calls ? note(subscriberName(calls), " · ", ...patternList(calls)) : null,
    note(facts.filter(Boolean).join(" · ")),
    calls ? failureNotes(calls) : null,
    warningNote(dropped, `${number(dropped)} dropped`));
  return { key: `group ${name}`, cell, backlog, calls };
}

// Rows with a warning come first, and then the largest backlogs.
function subscriberEntries() {
  const hasWarning = ({ cell }) => cell.querySelector(".warning") !== null;
  return [...view.groups.map(groupEntry), ...view.subscribers.map(subscriberEntry)]
    .sort((a, b) => hasWarning(b) - hasWarning(a) ||
      failedCount(b.calls) - failedCount(a.calls) || b.backlog - a.backlog);
}

function mapRow(map) {
  return element("tr", { "data-key": map.name },
    element("td", {}, userText(map.name), warningNote(!map.is_ready, "not loaded yet")),
    numberCell(number(map.keys)), numberCell(number(map.bytes)),
    numberCell(number(map.writers), !map.writers));
}

// Without an `emptyText`, a panel that has no rows is hidden.
function drawPanel(id, rows, caption, emptyText = "") {
  patchRows(byId(id), rows);
  byId(id).closest(".scroll").hidden = !rows.length;
  byId(id).closest("section").hidden = !rows.length && !emptyText;
  byId(`${id}-text`).textContent = rows.length ? caption : emptyText;
}

function drawApplication() {
  const { topics, subscribers, subscriber_count: count, client_dead_letters: letters } = view;
  const entries = subscriberEntries();
  patchChildren(byId("problems"), problemCards(
    [...entries.map((entry) => entry.backlog), ...view.kept_groups.map((kept) => kept.pending)]));
  drawPanel("jobs", jobsRows(),
    "Kept on this node. Failed jobs wait until they are retried or discarded.");
  drawPanel("confirmations", failingFirst(view.confirmations).map(confirmationRow),
    "Calls of enqueue and kept_by since startup, from this node and its clients.");
  const caption = "Duration and failures in the last minute.";
  const notes = (count > subscribers.length
    ? ` Showing ${subscribers.length} of ${number(count)} subscribers.` : "") +
    (letters ? ` Local clients have published ${plural(letters, "dead letter")}.` : "");
  drawPanel("subscribers",
    entries.map(({ key, cell, backlog, calls }) =>
      element("tr", { "data-key": key }, cell, numberCell(number(backlog)), ...callCells(calls))),
    caption + notes, `This node has no subscribers. Add one with @node.subscriber.${notes}`);
  drawPanel("handlers", failingFirst(view.handlers).map(handlerRow),
    `${plural(view.handlers.length, "handler")}. ${caption}`,
    "This node has no RPC handlers. Add one with @node.handler.");
  drawPanel("requests", failingFirst(view.requests).map(handlerRow),
    `From this node and its clients. ${caption}`, "This node has sent no requests.");
  drawPanel("maps", view.maps.map(mapRow), "This node's copies.", "This node has no shared maps.");
  drawPanel("topics", topics.map(topicRow),
    "The last 10 seconds. Unreadable messages are received but not delivered.",
    "No messages in the last minute.");
}

// --- graph --------------------------------------------------------------------------------------

// Place this node at the center and the others on an ellipse around it, grouped by zone. The
// position directly below the center is left free for this node's label.
function layoutRing(others, width, height, margin, isDense) {
  const zones = [...new Set(others.map((member) => member.zone))];
  const gaps = zones.length > 1 ? zones.length : 0;
  const step = (2 * Math.PI) / Math.max(1, others.length + gaps);
  const extent = { x: width / 2 - margin, y: height / 2 - (isDense ? margin : 36) };
  const minRadius = Math.min(extent.x, extent.y);
  // In a dense graph the labels point outward, which needs a circle.
  const radius = isDense ? { x: minRadius, y: minRadius }
    : { x: Math.min(extent.x, 1.7 * minRadius), y: minRadius };
  const center = { x: width / 2, y: height / 2 };
  const pointAt = (angle, inset = 0) => ({
    angle,
    x: center.x + (radius.x - inset) * Math.cos(angle),
    y: center.y + (radius.y - inset) * Math.sin(angle),
  });
  const positions = new Map();
  const arcs = [];
  let angle = -Math.PI / 2 + ((others.length + gaps) % 2 ? 0 : step / 2);
  for (const zone of zones) {
    const zoneMembers = others.filter((member) => member.zone === zone);
    arcs.push({ zone, from: angle, to: angle + step * (zoneMembers.length - 1) });
    for (const member of zoneMembers) {
      positions.set(member.id, pointAt(angle));
      angle += step;
    }
    if (gaps) angle += step;
  }
  return { positions, arcs, radius, center, step, pointAt };
}

function elide(text, width) {
  const characters = [...text]; // never split a surrogate pair
  if (characters.length <= width) return text;
  const end = Math.ceil(width / 2); // pod names differ at the end
  return [...characters.slice(0, width - end - 1), "…", ...characters.slice(-end)].join("");
}

// Draw a member's label. `stateText` goes on a second line, unless the graph is dense.
function memberLabel(position, text, stateText, isDense) {
  const isRight = Math.cos(position.angle) > -0.001;
  if (isDense) {
    const degrees = (position.angle * 180) / Math.PI + (isRight ? 0 : 180);
    return element("svg:text", {
      transform: `translate(${position.x} ${position.y}) rotate(${degrees}) ` +
        `translate(${isRight ? 11 : -11} 4)`,
      "text-anchor": isRight ? "start" : "end",
    }, text);
  }
  const cosine = Math.cos(position.angle);
  const anchor = cosine > 0.3 ? "start" : cosine < -0.3 ? "end" : "middle";
  const dx = anchor === "start" ? 13 : anchor === "end" ? -13 : 0;
  const dy = anchor === "middle" ? (Math.sin(position.angle) > 0 ? 24 : -14) : 4;
  const [x, y] = [position.x + dx, position.y + dy];
  return element("svg:text", { x, y, "text-anchor": anchor }, text,
    stateText && element("svg:tspan", { x, y: dy < 0 ? y - 13 : y + 13 }, stateText));
}

// A line with the arrowhead at its midpoint, where no label can cover it.
function arrow(from, to) {
  return element("svg:path", {
    class: "route",
    "marker-mid": "url(#arrow)",
    d: `M${from.x} ${from.y}L${(from.x + to.x) / 2} ${(from.y + to.y) / 2}L${to.x} ${to.y}`,
  });
}

function drawGraph(label) {
  const graph = byId("graph");
  const width = graph.clientWidth || 320;
  const others = view.members
    .filter((member) => member.id !== view.id)
    .sort((a, b) => a.zone.localeCompare(b.zone) ||
      label(a.id).localeCompare(label(b.id), "en", { numeric: true }));
  const isDense = others.length > 16;
  const height = Math.min(isDense ? width : 0.8 * width, isDense ? 620 : 360);
  const longestLabel = Math.max(0, ...others.map((member) => label(member.id).length));
  const labelLength = Math.min(longestLabel, width < 500 ? 9 : 16);
  // In a sparse graph, leave space for the state so that a failure does not shift the layout.
  const labelWidth = isDense ? labelLength
    : Math.max(labelLength, ...Object.values(STATES).map((s) => s.length));
  const labeledLayout = layoutRing(others, width, height, 20 + labelWidth * 7, isDense);
  // If the labels would overlap, omit them and enlarge the ring. The table still lists the names.
  const showLabels = labeledLayout.radius.y * labeledLayout.step > 11;
  const { positions, arcs, radius, center, pointAt } =
    showLabels ? labeledLayout : layoutRing(others, width, height, 16, isDense);
  positions.set(view.id, center);
  graph.setAttribute("viewBox", `0 0 ${width} ${height}`);
  graph.setAttribute("height", height);
  const tree = view.trees.find((branch) => branch.origin === selectedOrigin);
  graph.classList.toggle("selected", tree !== undefined);

  const shapes = [element("svg:defs", {}, element("svg:marker",
    { id: "arrow", viewBox: "0 0 8 8", refX: 4, refY: 4, markerWidth: 5, markerHeight: 5,
      orient: "auto" },
    element("svg:path", { d: "M0 0L8 4L0 8z" })))];
  if (arcs.length > 1) {
    for (const { from, to } of arcs) {
      const [first, last] = [pointAt(from), pointAt(to + 0.001)];
      const isLong = to - from > Math.PI ? 1 : 0;
      shapes.push(element("svg:path", {
        class: "zone-arc",
        d: `M${first.x} ${first.y}A${radius.x} ${radius.y} 0 ${isLong} 1 ${last.x} ${last.y}`,
      }));
    }
  }
  for (const member of others.filter((other) => other.link)) {
    const position = positions.get(member.id);
    shapes.push(element("svg:line", {
      class: member.link.carries ? "active" : "idle",
      x1: center.x, y1: center.y, x2: position.x, y2: position.y,
    }));
  }
  if (tree !== undefined) {
    const [parent, origin] = [positions.get(tree.parent), positions.get(tree.origin)];
    if (parent) shapes.push(arrow(parent, center));
    if (parent && origin && parent !== origin) {
      shapes.push(element("svg:path", {
        class: "route indirect",
        d: `M${origin.x} ${origin.y}Q${(center.x + origin.x + parent.x) / 3} ` +
          `${(center.y + origin.y + parent.y) / 3} ${parent.x} ${parent.y}`,
      }));
    }
    for (const child of tree.children) {
      if (positions.has(child)) shapes.push(arrow(center, positions.get(child)));
    }
  }
  for (const member of others) {
    const position = positions.get(member.id);
    const isFailing = member.state === "suspect" || member.state === "dead";
    const state = isFailing ? "failing"
      : member.state === "left" ? "departed" : member.link ? "" : "unlinked";
    const stateText = member.state === "alive" ? null : STATES[member.state];
    shapes.push(element("svg:g",
      { class: `${state} ${member.id === selectedOrigin ? "sender" : ""}`.trim() },
      element("svg:title", {}, `${label(member.id)}: ${STATES[member.state]}, ${linkText(member)}`),
      element("svg:circle", { cx: position.x, cy: position.y, r: isDense ? 5 : 7 }),
      showLabels ? memberLabel(position, elide(label(member.id), labelLength), stateText, isDense)
        : null));
  }
  if (arcs.length > 1 && radius.y > 90) {
    for (const { zone, from, to } of arcs) {
      const angle = (from + to) / 2;
      const cosine = Math.cos(angle);
      const anchor = cosine > 0.3 ? "end" : cosine < -0.3 ? "start" : "middle";
      const position = pointAt(angle, anchor === "middle" ? 24 : 14);
      shapes.push(element("svg:text",
        { class: "zone-name", "text-anchor": anchor, x: position.x, y: position.y + 4 },
        elide(zone || "no zone", 16)));
    }
  }
  shapes.push(element("svg:g", { class: selectedOrigin === view.id ? "sender" : null },
    element("svg:circle", { cx: center.x, cy: center.y, r: 11 }),
    element("svg:text",
      { class: "self-name", x: center.x, y: center.y + 28, "text-anchor": "middle" },
      elide(label(view.id), 20))));
  patchChildren(graph, shapes);
}

function joinNames(names) {
  if (names.length > 4) return `${names.slice(0, 3).join(", ")} and ${names.length - 3} more`;
  return names.join(", ");
}

function routeText(tree, label) {
  const destinations = tree.children.length ? `forwarded to ${joinNames(tree.children.map(label))}`
    : "not forwarded";
  if (tree.origin === view.id) {
    return tree.children.length ? `sent to ${joinNames(tree.children.map(label))}`
      : "not sent to any peer";
  }
  const source = tree.parent === null ? "currently no parent"
    : tree.parent === tree.origin ? "received directly"
      : `received via ${label(tree.parent)}${tree.hops > 1 ? ` (${tree.hops} hops)` : ""}`;
  return `${source}; ${destinations}`;
}

function treeItems(label) {
  if (!view.trees.length) {
    return [element("li", { class: "muted" }, "No messages yet.")];
  }
  return view.trees.map((tree) => element("li", { "data-key": tree.origin },
    element("button",
      { type: "button", "data-origin": tree.origin,
        "aria-pressed": String(tree.origin === selectedOrigin) },
      element("b", {}, tree.origin === view.id ? `${label(tree.origin)} (this node)`
        : label(tree.origin),
      element("span", { class: "muted" }, ago(tree.age_s))),
      element("span", { class: "muted" }, routeText(tree, label)))));
}

// --- lists --------------------------------------------------------------------------------------

function linkText(member) {
  if (member.id === view.id) return "this node";
  return member.link ? (member.link.carries ? "active" : "standby") : "none";
}

function metadataText(member) {
  return Object.entries(member.data).map(([name, value]) =>
    `${name}=${typeof value === "string" ? value : JSON.stringify(value)}`).join(", ");
}

function memberRows(label) {
  const rank = { suspect: 0, dead: 0, alive: 1, left: 2 };
  const sorted = [...view.members].sort((a, b) =>
    (b.id === view.id) - (a.id === view.id) || rank[a.state] - rank[b.state] ||
    (a.link === null) - (b.link === null) ||
    label(a.id).localeCompare(label(b.id), "en", { numeric: true }));
  return sorted.map((member) => element("tr", { "data-key": member.id },
    element("td", { title: member.id, "data-zone": member.zone }, label(member.id)),
    element("td", { class: rank[member.state] ? null : "warning" }, STATES[member.state]),
    element("td", { class: "zone" }, member.zone || "–"),
    element("td", {}, linkText(member)),
    element("td", { class: "number" }, member.link ? milliseconds(member.link.rtt_ms) : "–"),
    element("td", { class: "data" }, metadataText(member)),
    element("td", { class: "address" }, member.address)));
}

function membersText() {
  const hidden = view.members_known - view.members.length;
  const zones = view.zones.length > 1
    ? view.zones.map(({ zone, known, alive }) =>
      `${zone || "no zone"}: ${number(alive)}${known > alive ? ` of ${number(known)}` : ""}`)
      .join(" · ")
    : "";
  const more = hidden > 0
    ? `Showing this node, its neighbors and failing members; ${number(hidden)} more not shown. `
    : "";
  return more +
    (zones ? `Alive by zone: ${zones}` : hidden > 0 ? "" : "All members known to this node.");
}

function eventItems() {
  if (!view.events.length) return [element("li", { class: "muted" }, "No events yet.")];
  return view.events.map((event) => element("li",
    { class: event.kind === "security" || event.kind === "loss" ? "warning" : null },
    element("time", {}, timeOfDay(event.at)),
    element("b", {}, EVENT_LABELS[event.kind] || event.who), // member events start with a name
    ` ${event.what}`,
    element("span", { class: "muted detail" }, event.detail)));
}

// --- main loop ----------------------------------------------------------------------------------

function drawView() {
  const label = makeLabeler();
  const reasons = [
    ...view.health.reasons.filter((reason) => !view.not_ready.includes(reason)),
    ...view.not_ready.map((reason) => `not ready: ${reason}`),
    ...view.notices.map((notice) => `note: ${notice}`),
  ];
  byId("name").textContent = view.name;
  byId("where").textContent = [view.id, view.address, view.zone && `zone ${view.zone}`]
    .filter(Boolean).join(" · ");
  byId("cluster").hidden = false;
  patchChildren(byId("cluster"), clusterItems(label));
  byId("cluster").classList.toggle("notice", clusterProblems(label).length > 0);
  byId("reasons").hidden = !reasons.length;
  patchChildren(byId("reasons"), reasons.map((reason) => element("li", {}, reason)));
  document.querySelector("main").hidden = false;
  patchChildren(byId("figures"), metricCards());
  drawApplication();
  const tree = view.trees.find((branch) => branch.origin === selectedOrigin);
  byId("links-text").textContent = tree
    ? `Messages from ${label(selectedOrigin)}: ${routeText(tree, label)}.`
    : "As seen from this node. If an active link fails, a standby link takes over.";
  drawGraph(label);
  patchRows(byId("trees"), treeItems(label));
  patchRows(byId("members"), memberRows(label));
  byId("members-text").textContent = membersText();
  document.querySelectorAll(".zone").forEach((cell) => {
    cell.hidden = view.zones.length < 2;
  });
  const hasMetadata = view.members.some((member) => metadataText(member));
  document.querySelectorAll(".data").forEach((cell) => {
    cell.hidden = !hasMetadata;
  });
  patchChildren(byId("events"), eventItems());
  byId("updated").textContent = `plumtree-quic ${view.version}, as of ${timeOfDay(view.at)}`;
}

function setText(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text; // screen readers repeat each write
}

// Draw the title, the badge and the warning. Only current data may show the node's health.
function drawStatus() {
  // A hidden page does not poll, but its title is still visible.
  const isOld = document.hidden || Date.now() - receivedAt > STALE_AFTER_MS;
  const stale = failure ?? (isOld ? STALE.paused : null);
  byId("stale").hidden = stale === null;
  if (stale !== null) {
    const date = drawnAt === null ? null : new Date(drawnAt * 1000);
    const day = date?.toDateString() === new Date().toDateString() ? ""
      : ` on ${date?.toLocaleDateString("en", { month: "long", day: "numeric" })}`;
    setText("stale", date === null ? stale.text
      : `${stale.text} The data below is stale: it is from ${timeOfDay(drawnAt)}${day}.`);
    setText("health", `${stale.icon} ${stale.badge}`);
    byId("health").className = "badge warning";
    document.title = `${byId("name").textContent}: ${stale.badge.toLowerCase()}`;
  } else if (view !== null) {
    const { status } = view.health;
    const problems = clusterProblems(makeLabeler()).map(({ text }) => text.toLowerCase());
    setText("health", `${HEALTH_ICONS[status]} This node is ${status}`);
    // Green would suggest that all is well, so it also requires a cluster without problems.
    const tone = status !== "healthy" ? "warning" : problems.length ? "neutral" : "good";
    byId("health").className = `badge ${tone}`;
    // A narrow tab shows only the start of its title.
    const parts = status === "healthy" && problems.length ? problems : [status, ...problems];
    document.title = `${view.name}: ${parts.join(", ")}`;
  }
}

function draw() {
  try {
    if (view !== null) {
      drawView();
      drawnAt = view.at;
    }
  } catch (error) {
    console.error(error);
    failure ??= STALE.broken;
  }
  drawStatus();
}

async function refresh() {
  try {
    const response = await fetch("view",
      { cache: "no-store", signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
    if (!response.ok) throw new Error(await response.text());
    view = await response.json();
    receivedAt = Date.now();
    failure = null;
  } catch {
    failure = STALE.silent;
  }
  draw();
}

// Send one request at a time, so that a late response cannot replace a newer one.
async function poll() {
  if (isPolling) return;
  isPolling = true;
  try {
    if (!document.hidden) await refresh();
  } finally {
    isPolling = false;
  }
}

byId("trees").addEventListener("click", (event) => {
  const button = event.target.closest("button");
  if (button === null) return;
  selectedOrigin = selectedOrigin === button.dataset.origin ? null : button.dataset.origin;
  draw();
});
addEventListener("resize", draw);

function tick() {
  poll();
  drawStatus();
}

document.addEventListener("visibilitychange", tick);
setInterval(tick, POLL_INTERVAL_MS);
tick();
