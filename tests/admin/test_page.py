"""The live page in a real browser: what an operator sees, and that members cannot inject markup.

Screenshots are saved in the test's directory, and in $PLUMTREE_ARTEFACTS if that is set.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

import attrs
import pytest

from benchmarks import screenshot
from plumtree_quic import ConfigError, MemberState, NotSent, PlumtreeConfig, Queue, RemoteError
from plumtree_quic.admin import dashboard
from plumtree_quic.admin.application import MAX_ROWS
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.api.members import Member
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.observe.application import GroupStats, KeptGroupStats
from plumtree_quic.observe.expiry import format_remaining
from tests.rigs import inside
from tests.rigs.browser import CHROMIUM, browser
from tests.rigs.failed_jobs import broken_replica, declaring, fail_jobs
from tests.rigs.incident import incident
from tests.rigs.many_names import HANDLERS, add_handlers
from tests.rigs.nodes import cluster, joined, node, silent_address
from tests.rigs.pki import utc
from tests.rigs.waiting import until
from tests.rigs.workers import Worker, publish

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed"),
]

# An image that fails to load runs its onerror handler. This fits in a zone's 64 bytes.
MARKUP = "<img src=x onerror=document.title='hit'><b>zone</b>"
# Stops polling, adds one failed and one live member, and returns the labels that are clipped.
ONE_FAILED = """(() => {
  refresh = async () => {};
  const other = (name, state) =>
    ({ ...view.members[0], id: `spiffe://test/node/${name}`, name, state });
  view.members.push(other("b", "dead"), other("c", "alive"));
  view.members_known = 3;
  draw();
  const graph = byId("graph").getBoundingClientRect();
  return [...document.querySelectorAll("#graph text")].filter((text) => {
    const box = text.getBoundingClientRect();
    return box.left < graph.left || box.right > graph.right;
  }).map((text) => text.textContent);
})()"""
SCROLLS_SIDEWAYS = """[...document.querySelectorAll("#application .scroll")]
  .some((panel) => panel.scrollWidth > panel.clientWidth)"""
# Whether all the elements that match a selector are entirely in the window, and not covered.
IN_VIEW = """((selector) => {
  const elements = [...document.querySelectorAll(selector)];
  return elements.length > 0 && elements.every((each) => {
    const { left, right, top, bottom, width } = each.getBoundingClientRect();
    return width > 0 && left >= 0 && right <= innerWidth && top >= 0 && bottom <= innerHeight &&
      each.contains(document.elementFromPoint((left + right) / 2, (top + bottom) / 2));
  });
})"""
# (width, height, dark) of a laptop and a small phone, each with its alarm color.
WINDOWS = {(1280, 720, False): "rgb(163, 66, 12)", (360, 640, True): "rgb(242, 165, 112)"}
# Mallory may not publish, so her topic appears in a security event.
POLICY = """
[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish"]

[[deny]]
identities = ["/node/mallory"]
may = ["publish"]
topics = ["**"]
"""


def make_node(pki, name, zone="", policy=None):
    cert = pki.node(name, not_after=utc(days=90))
    return node(pki, config=PlumtreeConfig.lan(zone=zone), cert=cert, policy=policy)


async def texts(tab, selector):
    return await tab.value(
        f"[...document.querySelectorAll({selector!r})].map((e) => e.textContent)"
    )


async def in_view(tab, selector):
    return await tab.value(f"{IN_VIEW}({selector!r})")


async def color(tab, selector):
    return await tab.value(f"getComputedStyle(document.querySelector({selector!r})).color")


async def columns(tab, table):
    """Return the visible cells of a table's first row, by heading."""
    return await tab.value(f"""Object.fromEntries(
      [...byId({table!r}).rows[0].cells].filter((cell) => cell.checkVisibility()).map((cell) =>
        [cell.closest("table").rows[0].cells[cell.cellIndex].innerText, cell.innerText]))""")


async def each_window(tab, url, screenshots, name):
    """Show the page in each of the WINDOWS, and yield the alarm color."""
    for (width, height, dark), alarm in WINDOWS.items():
        await tab.value("window.isPreviousPage = true")
        await tab.show(url, width=width, height=height, dark=dark)
        await tab.wait_for("!window.isPreviousPage && document.querySelector('#members tr')")
        await tab.screenshot_window(screenshots / f"page-{width}-{name}.png")
        assert await tab.value("document.documentElement.scrollWidth") <= width
        yield alarm


@contextlib.asynccontextmanager
async def serving(each):
    """Yield the URL of a node's page."""
    server = HttpServer(each, "127.0.0.1:0")
    await server.start()
    try:
        yield f"http://{server.address}/"
    finally:
        await server.close()


def change_view(monkeypatch, changes):
    """Make the server replace these fields in the page's data."""
    monkeypatch.setattr(
        "plumtree_quic.admin.http.view", lambda *arguments: dashboard.view(*arguments) | changes
    )


def names_in_state(each, state):
    return {member.node_id.name for member in each.members() if member.state is state}


@pytest.fixture
def screenshots(tmp_path):
    folder = tmp_path / "pictures"
    folder.mkdir()
    yield folder
    if target := os.environ.get("PLUMTREE_ARTEFACTS"):
        shutil.copytree(folder, Path(target), dirs_exist_ok=True)


async def test_page_shows_the_cluster_and_escapes_markup(pki, tmp_path, screenshots):
    policy = tmp_path / "policy.toml"
    policy.write_text(POLICY)
    async with (
        make_node(pki, "alice", policy=policy) as alice,
        make_node(pki, "bob") as bob,
        make_node(pki, "mallory", MARKUP) as mallory,
    ):
        server = HttpServer(alice, "127.0.0.1:0")
        await server.start()
        await joined(alice, bob, mallory)
        for _ in range(5):
            await bob.broadcast(b"payload", topic="orders")
        await mallory.broadcast(b"payload", topic=MARKUP)
        await mallory.describe(note=MARKUP, long="x" * 400)
        await until(lambda: alice.stats()["messages_delivered"] == 5)
        await until(lambda: alice.stats()["bundles_not_allowed"])
        await until(lambda: any(each.data for each in alice.members()))

        async with browser(tmp_path / "profile") as tab:
            for width, dark in ((1280, False), (1280, True), (360, False), (360, True)):
                await tab.show(f"http://{server.address}/", width=width, dark=dark)
                await tab.wait_for("document.querySelectorAll('#members tr').length === 3")
                theme = "dark" if dark else "light"
                await tab.screenshot(screenshots / f"page-{width}-{theme}.png")
                page_width = await tab.value("document.documentElement.scrollWidth")
                assert page_width <= width, "no horizontal overflow"

            text = await tab.value("document.body.textContent")
            assert all(
                name in text for name in ("alice", "bob", "mallory", "✓ This node is healthy")
            )
            # The zone, the topic in the security event and the metadata all appear as plain text.
            assert MARKUP in text
            assert f"note={MARKUP}, long=xxx" in text
            assert text.count("onerror") > 1
            assert await tab.value("document.querySelectorAll('img, main b b, script').length") == 1
            assert await tab.value("document.title") == "alice: healthy"

            # Selecting a sender draws the route of its messages.
            assert await tab.value("document.querySelectorAll('#graph .route').length") == 0
            await tab.value("document.querySelector('[data-origin$=bob]').click()")
            assert await tab.value("document.querySelectorAll('#graph .route').length") > 0
            assert "Messages from bob: received directly" in await tab.value(
                "document.querySelector('#links-text').textContent"
            )
            assert tab.problems == []

            # Stale data is marked.
            await server.close()
            await tab.wait_for("byId('stale').innerText.includes('not responding')")
            assert "not responding. The data below is stale" in await tab.value(
                "document.querySelector('#stale').textContent"
            )
            badge = await tab.value("document.querySelector('#health').textContent")
            assert (badge, await tab.value("document.title")) == (
                "? No response",
                "alice: no response",
            )
    assert len(list(screenshots.iterdir())) == 4


async def test_instances_are_distinguished_and_long_names_are_elided(pki, tmp_path, screenshots):
    pod = f"api-{'7d9f8b6c5d-' * 4}x2k4j"
    async with (
        node(pki, "api", instance=pod) as a,
        node(pki, "api", instance="auto") as b,
        node(pki, "api", instance="auto") as c,
    ):
        server = HttpServer(a, "127.0.0.1:0")
        await server.start()
        await joined(a, b, c)
        await b.broadcast(b"payload")
        await until(lambda: a.stats()["messages_delivered"])
        async with browser(tmp_path / "profile") as tab:
            for width in (1280, 360):
                await tab.show(f"http://{server.address}/", width=width)
                await tab.wait_for("document.querySelectorAll('#members tr').length === 3")
                await tab.screenshot(screenshots / f"page-{width}-instances.png")
                assert await tab.value("document.documentElement.scrollWidth") <= width
                names = await tab.value(
                    "[...document.querySelectorAll('#members td:first-child')]"
                    ".map((cell) => [cell.textContent, cell.title])"
                )
                assert [title for _, title in names] == [a.id, *sorted([b.id, c.id])]
                own, *others = [text for text, _ in names]
                assert (own[:4], own[-6:], len(own)) == ("api-", "-x2k4j", 24)
                assert others == sorted([b.id.instance, c.id.instance])
            assert tab.problems == []
        await server.close()


async def test_phone_layout_shows_a_lone_node_and_unclipped_labels(pki, tmp_path, screenshots):
    async with make_node(pki, "alice") as alice:
        server = HttpServer(alice, "127.0.0.1:0")
        await server.start()
        async with browser(tmp_path / "profile") as tab:
            await tab.show(f"http://{server.address}/", width=390)
            await tab.wait_for("document.querySelectorAll('#members tr').length === 1")
            figures = await tab.value("document.querySelector('#figures').textContent")
            assert "no other members" in figures
            assert await texts(tab, "#cluster li") == ["1 of 1 member alive"]
            assert await texts(tab, "#application section:not([hidden]) > p") == [
                "This node has no subscribers. Add one with @node.subscriber.",
                "This node has no RPC handlers. Add one with @node.handler.",
                "This node has sent no requests.",
                "This node has no shared maps.",
                "No messages in the last minute.",
            ]
            assert await texts(tab, "#application .scroll:not([hidden])") == []
            assert await tab.value(ONE_FAILED) == []
            assert "bfailed" in await tab.value("document.querySelector('#graph').textContent")
            await tab.screenshot(screenshots / "page-390-failed.png")
            assert tab.problems == []
        await server.close()


async def test_application_panels_keep_names_as_text(pki, tmp_path, screenshots):
    longest = "W" * 250 + ".end1"
    shown_as = {
        MARKUP: MARKUP,
        "__proto__": "__proto__",
        "other topics": "other topics",
        "no topic": "no topic",
        "שלום.1": "שלום.1",
        "zero\u200bwidth": "zero\\u{200b}width",
        " padded ": "\\u{20}padded\\u{20}",
        longest: f"{'W' * 29}…{'W' * 25}.end1",
        "😀" * 63: f"{'😀' * 29}…{'😀' * 30}",
    }
    async with make_node(pki, "alice") as alice, make_node(pki, "bob") as bob:
        server = HttpServer(alice, "127.0.0.1:0")
        await server.start()
        await joined(alice, bob)

        @alice.handler("__proto__")
        async def fail(_request):
            raise ValueError

        async def on_message(_message):
            pass

        on_message.__qualname__ = "<b>\u202eevil\x07</b>"
        alice.subscriber([MARKUP, longest, "", "fourth"])(on_message)
        alice.handler("x" * 63)(fail)
        async with browser(tmp_path / "profile") as tab, alice.subscribe("flood.*"):
            with pytest.raises(RemoteError):
                await bob.request(alice.id, b"", handler="__proto__")
            for topic in ("right\u202eto left", "bell\x07"):
                with pytest.raises(ConfigError, match="control characters"):
                    await bob.broadcast(b"x", topic)
            for topic in (*shown_as, ""):
                await bob.broadcast_many([b"x"] * 3, topic)
            for number in range(300):
                await bob.broadcast(b"x", f"flood.{number}")
            await until(lambda: alice.stats()["messages_delivered"] == 330)
            for width in (1280, 1000, 360):
                await tab.show(f"http://{server.address}/", width=width)
                await tab.wait_for("document.querySelector('#topics .other')")
                await tab.screenshot(screenshots / f"page-{width}-application.png")
                assert await tab.value("document.documentElement.scrollWidth") <= width
                assert await tab.value(SCROLLS_SIDEWAYS) is False
                top = await tab.value("byId('subscribers').getBoundingClientRect().top")
                assert top < 900, "the first panel is on the first screen"

            names = await texts(tab, "#topics bdi")
            assert set(shown_as.values()) <= set(names)
            assert len(names) == MAX_ROWS - 1
            assert await texts(tab, "#topics i") == ["no topic", "other topics"]
            name, _, p50, p99, errors = await texts(tab, "#handlers tr:first-child td")
            assert name == "__proto__1 raised · last error: ValueError"
            assert (p50[0], p99[0], errors) == ("≤", "≤", "1")
            assert (await texts(tab, "#handlers tr:last-child td"))[1:] == ["–", "–", "–", "0"]
            iterator = await texts(tab, "#subscribers tr:first-child td")
            assert iterator == ["Iteratorflood.*", "300", "–", "–", "–", "–"]
            callback, *_ = await texts(tab, "#subscribers tr:last-child td")
            assert callback.startswith(f"<b>\\u{{202e}}evil\\u{{7}}</b>{MARKUP}, WWW")
            assert callback.endswith("no topic and 1 more")
            assert await texts(tab, "#application :is(img, b)") == []
            assert await tab.value("document.title") != "hit"
            assert tab.problems == []
        await server.close()


async def test_unreadable_messages_are_received_but_not_delivered(pki, tmp_path, screenshots):
    policy = tmp_path / "policy.toml"
    reader = '[[allow]]\nidentities = ["/node/bob"]\nmay = ["read"]\ntopics = ["charges"]'
    policy.write_text(f'private_topics = ["charges"]\n{POLICY}\n{reader}')
    async with (
        make_node(pki, "alice", policy=policy) as alice,
        make_node(pki, "bob", policy=policy) as bob,
        browser(tmp_path / "profile") as tab,
    ):
        server = HttpServer(alice, "127.0.0.1:0")
        await server.start()
        await joined(alice, bob)
        await bob.broadcast_many([b"x"] * 26, "charges")
        await tab.show(f"http://{server.address}/", width=1280)
        await tab.wait_for("byId('topics').innerText.includes('not readable on this node')")
        await tab.screenshot(screenshots / "page-1280-unreadable.png")
        assert await texts(tab, "table:has(#topics) th") == ["Topic", "Published/s", "Received/s"]
        cards = await texts(tab, "#figures > div")
        assert "Delivered0 /s0 messages since startup" in cards
        assert not any("Received" in card for card in cards)
        assert tab.problems == []
        await server.close()


async def test_keeper_shows_its_pending_and_failed_jobs_on_the_first_screen(
    pki, tmp_path, screenshots
):
    async with (
        declaring(pki, tmp_path / "state", max_messages=1_000) as keeper,
        serving(keeper) as url,
        browser(tmp_path / "profile") as tab,
    ):
        async with broken_replica(pki, keeper):
            await fail_jobs(keeper, 10)
        await publish(keeper, 13, first=10)
        await until(lambda: inside.kept_group_stats(keeper)[0].pending == 13)
        await until(lambda: "has failed jobs" in str(keeper.health()))
        async for alarm in each_window(tab, url, screenshots, "failed-jobs"):
            row = await columns(tab, "jobs")
            assert (row["Pending"], row["Failed"]) == ("13", "10")
            assert row["Group"] == "g\n0 replicas · outbox 2% full"
            assert await color(tab, "#jobs td:nth-child(3)") == alarm
            assert await in_view(tab, "#jobs td")
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        assert tab.problems == []


async def test_scheduled_jobs_are_shown_without_a_warning(pki, tmp_path, screenshots):
    async with (
        declaring(pki, tmp_path / "state", declares=False) as keeper,
        serving(keeper) as url,
        browser(tmp_path / "profile") as tab,
    ):
        Worker(keeper, durable=True)
        headers = {DUE_HEADER: str(int(1000 * (time.time() + 3 * 3_600)))}
        await keeper.broadcast_many([b"job"] * 12, "orders", headers=headers)
        await until(lambda: [each.scheduled for each in inside.kept_group_stats(keeper)] == [12])
        await until(lambda: inside.group_stats(keeper)[0].scheduled == 12)
        async for _ in each_window(tab, url, screenshots, "scheduled-jobs"):
            row = await columns(tab, "jobs")
            assert (row["Pending"], row["Oldest"]) == ("0", "–")
            assert row["Group"].endswith("12 scheduled, next due in 3.0 hours")
            assert (await texts(tab, "#subscribers .note"))[-1].endswith("next due in 3.0 hours")
            assert await texts(tab, "#jobs .warning, #subscribers .warning") == []
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        assert tab.problems == []


async def test_durations_read_as_in_status(pki, tmp_path):
    durations_s = [1, 119.4, 120, 150, 3_599, 3_600, 5_400, 86_399, 86_400, 259_190, 86_400_000]
    async with make_node(pki, "a") as a, serving(a) as url, browser(tmp_path / "profile") as tab:
        await tab.show(url)
        await tab.wait_for("document.querySelector('#members tr')")
        shown = await tab.value(f"{durations_s}.map(duration)")
    assert shown == list(map(format_remaining, durations_s))


async def test_publisher_shows_the_jobs_that_were_not_sent(pki, tmp_path, screenshots):
    queue = Queue("charges", str, publishers="api", workers="billing")
    async with (
        make_node(pki, "api") as api,
        serving(api) as url,
        browser(tmp_path / "profile") as tab,
    ):
        for _ in range(3):
            with pytest.raises(NotSent):
                await queue.enqueue(api, "job", timeout=0.01)
        async for alarm in each_window(tab, url, screenshots, "not-sent"):
            row = await columns(tab, "confirmations")
            assert (row["Unconfirmed"], row["Not sent"]) == ("0", "3")
            assert row["Group"] == "charges\n3 not sent in the last minute"
            assert await color(tab, "#confirmations td:last-child") == alarm
            assert await in_view(tab, "#confirmations td:last-child")
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        assert tab.problems == []


async def test_last_keeper_warns_once_for_all_its_queues(pki, tmp_path, monkeypatch, screenshots):
    counts = {"keepers": 3, "running_keepers": 1, "missing_keepers": 2}
    groups = [
        KeptGroupStats(name, 1, 0, 0.0, "", has_publishers=True, can_confirm=True, **counts)
        for name in "abc"
    ]
    monkeypatch.setattr(ApplicationStatus, "kept_groups", lambda _self: groups)
    async with (
        make_node(pki, "keeper") as keeper,
        serving(keeper) as url,
        browser(tmp_path / "profile") as tab,
    ):
        async for _ in each_window(tab, url, screenshots, "last-keeper"):
            assert await texts(tab, "#cluster .warning, #jobs .warning") == [
                "1 of 3 keepers running: jobs need 2 by default"
            ]
            assert (await columns(tab, "jobs"))["Group"].endswith(
                "1 of 3 keepers running, too few to confirm jobs unless copies=1"
            )


async def test_badge_is_green_only_while_the_cluster_has_no_problem(pki, tmp_path, monkeypatch):
    green = "rgb(31, 116, 100)"
    changes = {"health": {"status": "healthy", "reasons": []}}
    change_view(monkeypatch, changes)
    async with make_node(pki, "a") as a, serving(a) as url, browser(tmp_path / "profile") as tab:
        await tab.show(url)
        await tab.wait_for("document.querySelector('#members tr')")
        assert await color(tab, "#health") == green
        changes["members_silent"] = {"count": 2, "first": ["spiffe://test/node/<b>"]}
        await tab.wait_for("document.querySelector('#cluster.notice')")
        assert await texts(tab, "#cluster li") == [
            "1 of 3 members alive",
            "2 silent since this node restarted: <b> and 1 more",
        ]
        assert await texts(tab, "#health") == ["✓ This node is healthy"]
        assert await color(tab, "#health") != green
        assert await tab.value("document.title") == "a: 2 silent since this node restarted"


async def test_keeper_shows_refused_and_uncopied_jobs(pki, tmp_path, monkeypatch):
    stats = KeptGroupStats("g", 1, 0, 0.0, "", refused=7, uncopied=2)
    monkeypatch.setattr(ApplicationStatus, "kept_groups", lambda _self: [stats])
    async with make_node(pki, "keeper") as keeper, browser(tmp_path / "profile") as tab:
        server = HttpServer(keeper, "127.0.0.1:0")
        await server.start()
        await tab.show(f"http://{server.address}/", width=360)
        await tab.wait_for("byId('jobs').rows.length")
        assert await texts(tab, "#jobs .warning") == [
            "7 jobs refused since startup",
            "2 jobs not copied to this keeper",
        ]
        assert (await tab.value(SCROLLS_SIDEWAYS), tab.problems) == (False, [])
        await server.close()


async def test_group_shows_loans_and_retries_unless_they_are_zero_or_missing(
    pki, tmp_path, monkeypatch, screenshots
):
    groups = [
        GroupStats("busy", 2, 0, 0.0, 5, 0, {}, lent=1200, borrowed=3, retrying=2),
        GroupStats("calm", 2, 0, 0.0, 5, 0, {}),
    ]
    monkeypatch.setattr(ApplicationStatus, "groups", lambda _self: groups)
    async with make_node(pki, "worker") as worker, browser(tmp_path / "profile") as tab:
        server = HttpServer(worker, "127.0.0.1:0")
        await server.start()
        await tab.show(f"http://{server.address}/", width=360)
        await tab.wait_for("byId('subscribers').innerText.includes('group busy')")
        await tab.screenshot(screenshots / "page-360-lending.png")
        plain = "2 replicas · 5 handled here"
        assert await texts(tab, "#subscribers .note") == [
            f"{plain} · 1,200 lent · 3 borrowed · 2 waiting for a retry",
            plain,
        ]
        assert await tab.value(SCROLLS_SIDEWAYS) is False
        assert tab.problems == []
        await server.close()


async def test_durable_group_is_shown_with_and_without_replicas(pki, tmp_path, screenshots):
    async with (
        make_node(pki, "web") as web,
        make_node(pki, "billing") as billing,
        browser(tmp_path / "profile") as tab,
    ):
        servers = [HttpServer(each, "127.0.0.1:0") for each in (web, billing)]
        for server in servers:
            await server.start()
        await joined(web, billing)
        worker = Worker(billing, group="billing", durable=True)
        await (await web.broadcast(b"x", "orders")).accepted_by("billing", timeout=30)
        await until(lambda: worker.handled)

        await tab.show(f"http://{servers[1].address}/", width=1280)
        await tab.wait_for("byId('subscribers').textContent.includes('durable group billing')")
        assert await texts(tab, "#handlers tr") == []
        assert len(await texts(tab, "#subscribers tr")) == 1
        await tab.screenshot(screenshots / "page-1280-durable-replica.png")

        await tab.show(f"http://{servers[0].address}/", width=1280)
        await tab.wait_for("byId('jobs').innerText.includes('1 replica')")
        await tab.wait_for("byId('jobs').rows[0].cells[1].innerText === '0'")
        assert await texts(tab, "#jobs .warning") == []
        await tab.screenshot(screenshots / "page-1280-durable-served.png")

        await worker.stop()
        await publish(web, 25)
        for width in (1280, 360):
            await tab.show(f"http://{servers[0].address}/", width=width)
            await tab.wait_for("document.querySelector('#jobs .warning')")
            await tab.screenshot(screenshots / f"page-{width}-durable-unserved.png")
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        (state,) = await texts(tab, "#jobs .warning")
        assert state.startswith("0 replicas")
        assert (await columns(tab, "jobs"))["Pending"] == "25"
        assert (await tab.value("document.body.innerText")).count("no replica") == 1
        assert tab.problems == []
        for server in servers:
            await server.close()
        web.forget_group("billing")  # otherwise, leaving the block raises NotCovered


async def test_page_leads_with_the_problems_of_the_application(pki, tmp_path, screenshots):
    async with browser(tmp_path / "profile") as tab, incident(pki, tmp_path) as shop:
        await shop.cause_trouble()
        url = f"http://{shop.addresses[0]}/"
        for width in (360, 1280):
            await tab.show(url, width=width)
            await tab.wait_for("byId('reasons').innerText.includes('mallory on')")
            await tab.screenshot(screenshots / f"page-{width}-incident.png")
            assert await tab.value("document.documentElement.scrollWidth") <= width
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        assert "policy or CRLs differ from those of" in (await texts(tab, "#reasons li"))[-1]
        # 4 calls of a subscriber, 1 of a handler, and 1 request.
        failed, letters, backlog, rejected = await texts(tab, "#problems dd:not(.muted)")
        assert (failed, letters, backlog) == ("6", "2", "4")
        assert int(rejected) > 0
        rows = await texts(tab, "#subscribers td:first-child")
        assert len(rows) == 3, "the map's subscriber is hidden, and the group appears once"
        assert rows[0].startswith("send_receipt")
        assert rows[0].endswith("2 retries and 2 dead letters since startup · last error: KeyError")
        assert rows[1].startswith("update_stock")
        assert rows[2].startswith("durable group billingcharge")
        assert await texts(tab, "#jobs bdi") == ["billing"]
        assert await texts(tab, "#handlers bdi") == ["price"]
        assert await texts(tab, "#requests bdi") == ["stock"]
        assert await texts(tab, "#maps bdi") == ["flags"]
        assert await in_view(tab, "#subscribers tr:first-child")
        await shop.miss_a_confirmation()
        await tab.wait_for("!byId('confirmations').closest('section').hidden")
        async for alarm in each_window(tab, url, screenshots, "unconfirmed"):
            row = await columns(tab, "confirmations")
            assert row["Group"] == "payments\n1 unconfirmed in the last minute"
            assert (row["Confirmed"], row["Unconfirmed"]) == ("0", "1")
            assert await color(tab, "#confirmations td:nth-last-child(2)") == alarm
            await tab.value("byId('confirmations').closest('section').scrollIntoView()")
            assert await in_view(tab, "#confirmations td:last-child")
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        await tab.screenshot_window(screenshots / "page-360-confirmations.png")
        assert tab.problems == []


async def test_readme_screenshot_can_be_retaken(screenshots):
    await screenshot.main(screenshots / "readme.png", seconds=1)
    assert (screenshots / "readme.png").read_bytes().startswith(b"\x89PNG")


async def test_failing_and_active_handlers_come_first_among_200(pki, tmp_path, screenshots):
    async with add_handlers(make_node(pki, "orders"), HANDLERS[:-1]) as orders:
        orders.handler(HANDLERS[-1], lambda _: 1 / 0)
        server = HttpServer(orders, "127.0.0.1:0")
        await server.start()
        await orders.request(orders.id, b"", handler=HANDLERS[150])
        with pytest.raises(RemoteError):
            await orders.request(orders.id, b"", handler=HANDLERS[-1])
        async with browser(tmp_path / "profile") as tab:
            await tab.show(f"http://{server.address}/", width=1280, dark=False)
            await tab.wait_for("document.querySelectorAll('#handlers tr').length === 200")
            await tab.screenshot(screenshots / "page-200-handlers.png")
            names = [row[:20] for row in await texts(tab, "#handlers tr")]
            assert names[:3] == [HANDLERS[-1], HANDLERS[150], HANDLERS[0]]
            assert (await texts(tab, "#handlers-text"))[0].startswith("200 handlers.")
            assert not await tab.value(SCROLLS_SIDEWAYS)
            assert tab.problems == []
        await server.close()


async def test_first_screen_names_failed_members_and_counts_those_that_left(
    pki, tmp_path, screenshots
):
    config = PlumtreeConfig.lan(probe_interval=0.3, probe_timeout=0.15, suspicion_timeout=1.0)
    async with (
        cluster(pki, ("orders", "web", "mail", "billing", "search", "cron"), config) as nodes,
        serving(nodes[0]) as url,
    ):
        orders, _, _, billing, search, cron = nodes
        await cron.leave()
        await until(lambda: names_in_state(orders, MemberState.LEFT))
        inside.abort(billing)
        inside.abort(search)
        await until(lambda: names_in_state(orders, MemberState.DEAD) == {"billing", "search"})
        for each in nodes[:3]:  # the browser's startup can delay their probes
            inside.disable_suspicion(inside.core(each))
        await until(
            lambda: all(len(names_in_state(each, MemberState.ALIVE)) == 3 for each in nodes[:3])
        )
        async with browser(tmp_path / "profile") as tab:
            async for alarm in each_window(tab, url, screenshots, "two-of-five-failed"):
                lines = await texts(tab, "#cluster li")
                assert lines == ["3 of 5 members alive", "2 failed: billing, search", "1 has left"]
                assert await in_view(tab, "#cluster li")
                assert await color(tab, "#cluster li:nth-child(2)") == alarm
                assert await color(tab, "#cluster li:nth-child(3)") != alarm
                assert (await tab.value("document.title")).endswith(" 2 failed")
                assert (await texts(tab, "#figures > div"))[1].startswith("Links2")
            assert tab.problems == []


async def test_suspect_is_named_and_is_not_alive(pki, tmp_path, screenshots):
    config = PlumtreeConfig.lan(probe_interval=0.3, probe_timeout=0.15, suspicion_timeout=600)
    async with (
        cluster(pki, ("orders", "web"), config) as (orders, web),
        serving(orders) as url,
        browser(tmp_path / "profile") as tab,
    ):
        inside.stop_receiving(web)
        await until(lambda: names_in_state(orders, MemberState.SUSPECT))
        async for alarm in each_window(tab, url, screenshots, "suspect"):
            assert "Members alive1of 2" in await texts(tab, "#figures > div")
            assert await texts(tab, "#cluster li") == ["1 of 2 members alive", "1 suspect: web"]
            assert await color(tab, "#cluster li:last-child") == alarm
            assert await in_view(tab, "#cluster li")
        assert "web was suspected" in await tab.value("byId('events').innerText")
        inside.abort(web)
        inside.abort(orders)


async def test_first_screen_stays_usable_with_hundreds_of_failed_members(
    pki, tmp_path, monkeypatch, screenshots
):
    states = [*[MemberState.DEAD] * 300, *[MemberState.SUSPECT] * 40, *[MemberState.LEFT] * 1200]
    others = [
        Member(NodeId(f"spiffe://test/api#{'7d9f8b6c5d-' * 4}{at:04}"), state, (), 1, 0, "", b"")
        for at, state in enumerate(states)
    ]
    async with (
        make_node(pki, "orders") as orders,
        serving(orders) as url,
        browser(tmp_path / "profile") as tab,
    ):
        members = orders.members() + others
        monkeypatch.setattr(type(orders), "members", lambda _self: members)
        async for _ in each_window(tab, url, screenshots, "many-failed"):
            alive, failed, suspect, left = await texts(tab, "#cluster li")
            assert (alive, left) == ("1 of 341 members alive", "1,200 have left")
            assert failed.startswith("300 failed: api#")
            assert failed.endswith("-0002 and 297 more")
            assert suspect.endswith("-0302 and 37 more"), "although the table has no room for them"
            assert await in_view(tab, "#cluster li, #problems > div")
        assert tab.problems == []


async def test_first_screen_says_that_no_seed_has_answered(pki, tmp_path, screenshots):
    async with browser(tmp_path / "profile") as tab:
        with silent_address() as seed:
            async with node(pki, "orders", seeds=[seed]) as orders, serving(orders) as url:
                async for alarm in each_window(tab, url, screenshots, "no-seed"):
                    alive, seeds = await texts(tab, "#cluster li")
                    assert alive == "1 of 1 member alive"
                    assert seeds.startswith("No seed has answered: ")
                    assert seed in seeds
                    assert await color(tab, "#cluster li:last-child") == alarm
                    assert await in_view(tab, "#cluster li")
                async with node(pki, "web") as web:
                    await orders.join([web.address])
                    await tab.wait_for("byId('cluster').innerText === '2 of 2 members alive'")


async def test_names_of_members_seeds_and_groups_stay_text(pki, tmp_path, monkeypatch):
    group = attrs.asdict(GroupStats(MARKUP, 1, 0, 0.0, 0, 0, {}))
    member = "spiffe://test/node/<img src=x>"
    changes = {
        "members_failed": {"count": 1, "first": [member]},
        "silent_seeds": {"count": 1, "first": [MARKUP]},
        "groups": [group | {"waits_for": [member]}],
        "kept_groups": [attrs.asdict(KeptGroupStats(MARKUP, 1, 0, 0.0, ""))],
    }
    change_view(monkeypatch, changes)
    async with (
        make_node(pki, "orders") as orders,
        serving(orders) as url,
        browser(tmp_path / "profile") as tab,
    ):
        await tab.show(url, width=360)
        await tab.wait_for("document.querySelector('#members tr')")
        warnings = await texts(tab, "#cluster .warning")
        assert warnings == ["1 failed: <img src=x>", f"No seed has answered: {MARKUP}"]
        assert await texts(tab, "#jobs bdi") == [MARKUP]
        (facts,) = await texts(tab, "#subscribers .note")
        assert facts.endswith("waiting for <img src=x> to stop")
        assert (await texts(tab, "img"), tab.problems) == ([], [])


async def test_polling_continues_after_an_error_while_drawing(pki, tmp_path, monkeypatch):
    damage = {}
    change_view(monkeypatch, damage)
    async with make_node(pki, "orders") as orders, browser(tmp_path / "profile") as tab:
        async with serving(orders) as url:
            await tab.show(url, width=360)
            await tab.wait_for("document.querySelector('#members tr')")
            damage["events"] = None
            await tab.wait_for("byId('health').innerText === '? Page error'")
            assert await in_view(tab, "#stale")
            assert await tab.value("document.title") == "orders: page error"
            damage.clear()
            await tab.wait_for("byId('stale').hidden")
            assert await tab.value("byId('health').innerText") != "? Page error"
            damage["members"] = None
            await tab.wait_for("!byId('stale').hidden")
        await tab.wait_for("byId('health').innerText === '? No response'")


async def test_stale_warning_stays_in_view_and_survives_a_redraw(pki, tmp_path, screenshots):
    async with make_node(pki, "orders") as orders, browser(tmp_path / "profile") as tab:
        async with serving(orders) as url:
            await tab.show(url)
            await tab.wait_for("document.querySelector('#members tr')")
        await tab.wait_for("byId('stale').innerText.includes('not responding')")
        for width, height, dark in WINDOWS:
            await tab.resize(width, height)
            await tab.set_theme(dark=dark)
            # Return at once, before the next failed request could restore the badge.
            badge = await tab.value("dispatchEvent(new Event('resize')), byId('health').innerText")
            assert badge == "? No response"
            await tab.value("scrollTo(0, 600)")
            assert await tab.value("scrollY") == 600
            await tab.screenshot_window(screenshots / f"page-{width}-stale.png")
            assert await in_view(tab, "#stale")


async def test_page_that_was_hidden_does_not_show_old_health(pki, tmp_path):
    def set_hidden(is_hidden, clock_step_ms=0):
        return tab.value(f"""(() => {{
          const now = Date.now;
          Date.now = () => now() + {clock_step_ms};
          Object.defineProperty(document, "hidden", {{ value: {is_hidden}, configurable: true }});
          document.dispatchEvent(new Event("visibilitychange"));
          return [document.title, byId("health").innerText, byId("stale").hidden];
        }})()""")

    async with (
        make_node(pki, "orders") as orders,
        serving(orders) as url,
        browser(tmp_path / "profile") as tab,
    ):
        await tab.show(url)
        await tab.wait_for("document.querySelector('#members tr')")
        paused = ["orders: paused", "… Paused", False]
        assert await set_hidden("true") == paused
        assert await set_hidden("false", clock_step_ms=3_600_000) == paused
        await tab.wait_for("byId('stale').hidden && !document.title.includes('paused')")


async def test_reason_that_is_over_is_in_the_past_tense(pki, tmp_path):
    async with (
        make_node(pki, "orders") as orders,
        serving(orders) as url,
        browser(tmp_path / "profile") as tab,
    ):
        orders.handler("price", lambda _: 1 / 0)
        for _ in range(5):
            with pytest.raises(RemoteError):
                await orders.request(orders.id, b"", handler="price")
        await tab.show(url, width=360)
        await tab.wait_for("document.querySelector('#members tr')")
        reasons = await tab.value("byId('reasons').innerText")
        assert "kept raising exceptions in the last minute" in reasons


async def test_rows_keep_their_order_under_the_keyboard_focus(pki, tmp_path):
    async def publish_from(*publishers):
        for each in publishers:
            delivered = a.stats()["messages_delivered"]
            await each.broadcast(b"x")
            await until(lambda count=delivered: a.stats()["messages_delivered"] > count)

    async def names(selector):
        return "".join(text[0] for text in await texts(tab, selector))

    async with (
        cluster(pki, "abcd") as (a, b, c, d),
        serving(a) as url,
        browser(tmp_path / "profile") as tab,
    ):
        for name in "xy":
            a.handler(name, lambda _: 1 / 0)
        await publish_from(b, c)
        await tab.show(url, width=360)
        await tab.wait_for("byId('trees').children.length === 2")
        assert (await names("#trees b"), await names("#handlers bdi")) == ("cb", "xy")

        await tab.value("document.querySelector('[data-origin$=\"/c\"]').focus()")
        await publish_from(b, d)
        await tab.wait_for("byId('trees').children.length === 3")
        assert await names("#trees b") == "cbd"
        assert await tab.value("document.activeElement.dataset.origin") == c.id
        # The focus stays on its row when one above it disappears.
        await tab.value("document.querySelector('[data-origin$=\"/b\"]').focus()")
        focused = await tab.value("view.trees.pop(), draw(), document.activeElement.dataset.origin")
        assert focused == b.id

        await tab.value("byId('handlers').closest('.scroll').focus()")
        with pytest.raises(RemoteError):
            await b.request(a.id, b"", handler="y")
        await tab.wait_for("document.querySelector('#handlers .warning')")
        assert (await names("#trees b"), await names("#handlers bdi")) == ("dbc", "xy")
        await tab.value("document.activeElement.blur(), draw()")
        assert await names("#handlers bdi") == "yx"
        assert tab.problems == []
