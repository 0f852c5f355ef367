"""A `Client` created at import time, under real gunicorn, uWSGI and Celery servers."""

import contextlib
import shlex
import subprocess
import sys

import pytest

from plumtree_quic import Client, MemoryStore
from tests.rigs.clients import serving_in_thread
from tests.rigs.gunicorn import Gunicorn, until
from tests.rigs.pki import Pki
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

# Each process appends the messages that it receives to its own file.
SERVICE = """
import os
from plumtree_quic import Client

client = Client("state", timeout=60)

def write(line):
    with open(f"seen.{os.getpid()}", "a") as file:
        file.write(f"{line}\\n")

@client.subscriber("news", own=True, on_gap=lambda: write("subscribed"))
def record(message):
    client.health()
    write(message.payload.decode())

def work():
    client.broadcast(b"inside", "news")
    if "gevent" not in os.environ["HOST"]:
        return
    import django.conf, django.db, gevent

    calls = [gevent.spawn(client.broadcast, b"") for _ in range(200)]
    assert len({each.get().id for each in calls}) == 200
    # Django rejects a query if it believes that an event loop runs in this thread.
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    django.conf.settings.configure(DATABASES={"default": database})
    django.db.connection.cursor().execute("SELECT 1")

def app(environ, start_response):
    work()
    start_response("200 OK", [])
    return [b"done"]
"""
TASKS = """
from celery import Celery
from celery.signals import worker_ready

celery = Celery(broker="filesystem://")
celery.conf.broker_transport_options = {
    "data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05
}
job = celery.task(name="job")(work)
worker_ready.connect(lambda **_: job.delay(), weak=False)
"""
OWN_HOOK = """
import os, uwsgi
uwsgi.post_fork_hook = lambda: open(f"hook.{os.getpid()}", "w").close()
"""
UWSGI = (
    f"{sys.executable} -c 'import pyuwsgi; pyuwsgi.run()' --http-socket http.sock --module app:app"
)


@contextlib.contextmanager
def hosted(directory, command, source, **node_options):
    (directory / "app.py").write_text(source)
    (directory / "state").mkdir(mode=0o700)
    server = Gunicorn(directory, shlex.split(command), HOST=command)
    try:
        with serving_in_thread(Pki("test"), directory / "state", **node_options):
            yield server
            assert server.end() in (0, 30)  # 30: uWSGI without --master
        assert "Traceback" not in server.log, server.log
    finally:
        print(server.log)
        server.kill()


def wait_until_all_have(directory, line, processes):
    until(lambda: sum(line in each.read_text() for each in directory.glob("seen.*")) >= processes)
    assert len(list(directory.glob("seen.*"))) == processes


def check_web_server(directory, server, processes):
    """Check that workers receive messages both before and after their first client call."""
    wait_until_all_have(directory, "subscribed", processes)
    with Client(directory / "state") as client:
        client.broadcast(b"outside", "news")
    wait_until_all_have(directory, "outside", processes)
    assert server.ask("/") == (200, "done")
    wait_until_all_have(directory, "inside", processes)


@pytest.mark.parametrize("preload", ["", "--preload"])
@pytest.mark.parametrize("kind", ["sync", "gthread --threads 4", "gevent"])
def test_gunicorn(tmp_path, kind, preload):
    with hosted(tmp_path, f"gunicorn -w 2 -k {kind} {preload} app:app", SERVICE) as server:
        check_web_server(tmp_path, server, 3 if preload else 2)


def test_gunicorn_preloads_an_app_that_applies_gevent_patches(tmp_path):
    # The master's greenlets hardly run, so only count the workers.
    source = "from gevent import monkey; monkey.patch_all(); import os; MASTER = os.getpid()"
    source += SERVICE.replace(
        "def write(line):", "def write(line):\n    if os.getpid() == MASTER: return"
    )
    with hosted(tmp_path, "gunicorn -w 2 -k gevent --preload app:app", source) as server:
        check_web_server(tmp_path, server, 2)


@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"])
def test_gunicorn_master_leaves_a_durable_name_to_its_workers(tmp_path, patch):
    source = patch + SERVICE.replace("own=True", 'own=True, ack="manual", name="jobs"')
    source += "\nopen('master', 'w').write(str(os.getpid())); import time; time.sleep(1)"
    command = "gunicorn -w 1 -k gevent --preload app:app"
    with hosted(tmp_path, command, source, store=MemoryStore()) as server:
        check_web_server(tmp_path, server, 1)
        assert not (tmp_path / f"seen.{(tmp_path / 'master').read_text()}").exists()


@pytest.mark.parametrize("options", ["--master", "--master --lazy-apps", ""])
@pytest.mark.linux
def test_uwsgi(tmp_path, options):
    with hosted(tmp_path, f"{UWSGI} --processes 2 --die-on-term {options}", SERVICE) as server:
        check_web_server(tmp_path, server, 2)


@pytest.mark.parametrize("source", [OWN_HOOK + SERVICE, SERVICE + OWN_HOOK], ids=["early", "late"])
@pytest.mark.linux
def test_uwsgi_also_runs_the_applications_post_fork_hook(tmp_path, source):
    with hosted(tmp_path, f"{UWSGI} --processes 2 --die-on-term --master", source) as server:
        check_web_server(tmp_path, server, 2)
        assert len(list(tmp_path.glob("hook.*"))) == 2


@pytest.mark.linux
def test_uwsgi_without_threads_fails_to_load_and_names_the_option(tmp_path):
    # Current versions always enable threads. Old ones lack this attribute unless they do.
    (tmp_path / "app.py").write_text("import uwsgi; del uwsgi.has_threads" + SERVICE)
    command = shlex.split(f"{UWSGI} --need-app")
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
    assert result.returncode
    assert "start it with --enable-threads" in result.stderr


@pytest.mark.parametrize(("pool", "processes"), [("prefork", 3), ("gevent", 1)])
def test_celery(tmp_path, pool, processes):
    (tmp_path / "queue").mkdir()
    command = f"celery -A app:celery worker -P {pool} -c 2 -l info --without-mingle"
    # The job starts once every process has subscribed, and most of them never call the client.
    wait = f"""
import glob, time
send = work
def work():
    while len(glob.glob("seen.*")) < {processes}:
        time.sleep(0.01)
    send()
"""
    with hosted(tmp_path, command, SERVICE + wait + TASKS) as server:
        server.wait_for("succeeded in")
        wait_until_all_have(tmp_path, "inside", processes)
