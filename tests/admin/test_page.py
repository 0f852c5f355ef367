"""The live page in a real browser: what an operator sees, and that members cannot inject markup.

Screenshots are saved in the test's directory, and in $PLUMTREE_ARTEFACTS if that is set.
"""

import os
import shutil
from pathlib import Path

import pytest

from benchmarks import screenshot
from plumtree_quic import ConfigError, PlumtreeConfig, RemoteError
from plumtree_quic.admin.application import MAX_ROWS
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.observe.application import GroupStats, KeptGroupStats
from tests.rigs.browser import CHROMIUM, browser
from tests.rigs.failed_jobs import broken_replica, declaring, fail_jobs
from tests.rigs.incident import incident
from tests.rigs.many_names import HANDLERS, add_handlers
from tests.rigs.nodes import joined, node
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
            assert all(name in text for name in ("alice", "bob", "mallory", "✓ Healthy"))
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
            await tab.wait_for("!document.querySelector('#stale').hidden")
            assert "has not responded since" in await tab.value(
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
            assert "no other members known" in figures
            assert await texts(tab, "#application section:not([hidden]) p") == [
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


async def test_declared_group_is_shown_with_its_failed_jobs(pki, tmp_path, screenshots):
    async with (
        declaring(pki, tmp_path / "state", max_messages=1_000) as web,
        broken_replica(pki, web),
        browser(tmp_path / "profile") as tab,
    ):
        server = HttpServer(web, "127.0.0.1:0")
        await server.start()
        await fail_jobs(web, 20)
        await tab.show(f"http://{server.address}/", width=360)
        await tab.wait_for("byId('subscribers').innerText.includes('oldest kept for')")
        await tab.screenshot(screenshots / "page-360-declared.png")
        (row,) = await texts(tab, "#subscribers tr")
        assert row.startswith("declared group g")
        assert "outbox 2% full" in row
        assert "20 failed jobs to retry or discard" in await texts(tab, "#subscribers .warning")
        assert (await tab.value(SCROLLS_SIDEWAYS), tab.problems) == (False, [])
        await server.close()


async def test_keeper_shows_refused_and_uncopied_jobs_and_missing_keepers(
    pki, tmp_path, monkeypatch
):
    stats = KeptGroupStats("g", 1, 0, 0.0, "", refused=7, uncopied=2, missing_keepers=1)
    monkeypatch.setattr(ApplicationStatus, "kept_groups", lambda _self: [stats])
    async with make_node(pki, "keeper") as keeper, browser(tmp_path / "profile") as tab:
        server = HttpServer(keeper, "127.0.0.1:0")
        await server.start()
        await tab.show(f"http://{server.address}/", width=360)
        await tab.wait_for("byId('subscribers').innerText.includes('group g')")
        assert await texts(tab, "#subscribers .warning") == [
            "7 jobs refused since startup",
            "2 jobs not copied to this keeper",
            "1 keeper missing",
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
        await tab.wait_for(
            "byId('subscribers').innerText.includes('1 replica · keeping 0 messages')"
        )
        assert await texts(tab, "#subscribers .warning") == []
        await tab.screenshot(screenshots / "page-1280-durable-served.png")

        await worker.stop()
        await publish(web, 25)
        for width in (1280, 360):
            await tab.show(f"http://{servers[0].address}/", width=width)
            await tab.wait_for("document.querySelector('#subscribers .warning')")
            await tab.screenshot(screenshots / f"page-{width}-durable-unserved.png")
            assert await tab.value(SCROLLS_SIDEWAYS) is False
        (state,) = await texts(tab, "#subscribers .warning")
        assert state.startswith("0 replicas · keeping 25 messages")
        assert (await texts(tab, "#subscribers .number"))[0] == "25"
        assert (await tab.value("document.body.innerText")).count("no replica") == 1
        assert tab.problems == []
        for server in servers:
            await server.close()
        web.forget_group("billing")  # otherwise, leaving the block raises NotCovered


async def test_page_leads_with_the_problems_of_the_application(pki, tmp_path, screenshots):
    async with browser(tmp_path / "profile") as tab, incident(pki, tmp_path) as shop:
        await shop.cause_trouble()
        for width in (360, 1280):
            await tab.show(f"http://{shop.addresses[0]}/", width=width)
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
        assert rows[2].startswith("declared group billingcharge")
        assert await texts(tab, "#handlers bdi") == ["price"]
        assert await texts(tab, "#requests bdi") == ["stock"]
        assert await texts(tab, "#maps bdi") == ["flags"]
        assert await tab.value("byId('subscribers').getBoundingClientRect().bottom") < 900
        await shop.miss_a_confirmation()
        await tab.wait_for("!byId('confirmations').closest('section').hidden")
        name, *_, unconfirmed = await texts(tab, "#confirmations td")
        assert (name, unconfirmed) == ("payments0 confirmed, 1 unconfirmed since startup", "1")
        await tab.screenshot(screenshots / "page-1280-confirmations.png")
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
