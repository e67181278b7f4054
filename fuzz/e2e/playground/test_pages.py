"""Opens reports and the playground as files in headless Chromium, and uses them."""

import json
import re

import pytest

from cluster import ROOT, Cluster
from playground.browser import DESKTOP, PHONE, Browser

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]


@pytest.fixture
def browser(cluster, tmp_path):
    """A failed test leaves a picture of the page in its directory."""
    browser = Browser(cluster)
    yield browser
    browser.screenshot(tmp_path / "page.png")
    assert not browser.problems


@pytest.fixture(scope="module")
def simulator(programs):
    def run(*arguments):
        result = Cluster(programs, ROOT).run(programs / "quorate-sim", *arguments, status=None, timeout=None)
        assert result.returncode in (0, 1), result.stderr
        return result.stdout

    return run


@pytest.fixture(scope="module")
def playground(simulator, tmp_path_factory):
    """The page, for which the simulator builds itself as WebAssembly."""
    page = tmp_path_factory.mktemp("playground") / "playground.html"
    simulator("playground", "--output", page)
    assert page.stat().st_size < 1_000_000
    return page


def step_through(browser, path):
    browser.open(path)
    assert not browser.text("notice")
    browser.press("Home", *["ArrowRight"] * 8, "PageDown", "ArrowLeft")
    step = browser.js("view.cursor")
    events = browser.text("events")
    assert step > 0 and events, path
    browser.open(path, browser.js("location.hash"))
    assert (browser.js("view.cursor"), browser.text("events")) == (step, events), "the address holds the step"
    browser.press("End")
    assert browser.js("view.cursor == view.run.last")


def test_report_of_each_machine_repeats_and_steps(browser, simulator, tmp_path):
    for machine in simulator("--list").split():
        pages = [tmp_path / f"{machine}{copy}.html" for copy in ["", "-again"]]
        for page in pages:
            simulator("--workload", machine, "--nodes", 3, "--seed", 2, "--report", page)
        assert pages[0].read_bytes() == pages[1].read_bytes(), machine
        step_through(browser, pages[0])


def test_planted_bug_is_shown_shrunk_and_whole(browser, cluster):
    planted = cluster.run(cluster.program("examples/simulated_register"), "--planted", status=None)
    step_through(browser, re.search("page: (.*)", planted.stderr)[1])
    assert browser.text("title") == 'Failed: "an acknowledged number is on disk" does not hold'

    shrunk = browser.js("view.run.last")
    browser.click("#top button[aria-pressed=false]")
    assert browser.js("view.run.last") >= shrunk


def test_report_of_a_search_selects_messages_and_filters_nodes(browser, simulator, tmp_path):
    simulator("explore", "--workload", "three-phase", "--report", tmp_path / "explore.html")
    step_through(browser, tmp_path / "explore.html")
    browser.click("[data-frame]")
    assert browser.js("document.querySelectorAll('#events .now.chosen').length") >= 1

    browser.click("#filter label:nth-of-type(3) input")
    assert not browser.js("document.querySelector('[data-lane=n1]')"), "the filter hides a node"


def test_example_of_the_docs_opens_at_its_partition(browser, simulator, tmp_path):
    page = tmp_path / "cause.html"
    simulator("--workload", "three-phase", "--nodes", 5, "--seed", 4, "--report", page)
    browser.open(page)
    assert f"(step {browser.js('view.cursor')}), a partition" in browser.text("cause")
    assert "PreCommit" in browser.each("#lanes text.bad", "it.textContent")
    browser.click("#top > button:last-of-type")
    assert browser.text("title") == "No invariant is violated"


def test_report_of_20000_steps_is_below_2_mb(browser, simulator, tmp_path, record_property):
    run = ["--workload", "lock", "--nodes", 5, "--seed"]
    counts = (json.loads(simulator(*run, seed, "-o", "json"))["events"] for seed in range(500))
    seed, count = next((seed, count) for seed, count in enumerate(counts) if 20_000 <= count < 22_000)
    page = tmp_path / "large.html"
    simulator(*run, seed, "--report", page)
    assert page.stat().st_size < 2_000_000
    browser.open(page)
    seconds = browser.js("performance.now()") / 1000
    record_property("page", f"{count} steps, {page.stat().st_size // 1000} kB, opened in {seconds:.2f} s")


def test_markup_in_a_trace_is_shown_as_text(browser, simulator, tmp_path):
    evil = "</script><img src=x onerror=\"document.title='owned'\">"
    events = [
        {"kind": "state", "label": evil, "fields": [[evil, evil]]},
        {"kind": "send", "frame": 1, "to": 2, "name": evil, "text": evil, "fate": evil},
        {"kind": "actor", "name": evil, "label": evil},
        {"kind": "violation", "invariant": evil, "text": evil},
    ]
    lines = [{"version": 1}] + [
        {"step": step, "micros": 0, "node": 1, **event} for step, event in enumerate(events)
    ]
    (tmp_path / "evil.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    simulator("view", tmp_path / "evil.jsonl", "--report", tmp_path / "evil.html")
    browser.open(tmp_path / "evil.html", "#run=constructor&step=%3Cb%3E")
    assert browser.text("seen") == evil and not browser.js("document.querySelector('img')")


def test_playground_agrees_with_the_native_program(browser, simulator, playground, record_property):
    browser.open(playground, "#machine=raft&nodes=3")
    browser.wait_for("playground.cursor > 25")
    machines = browser.js("playground.index.machines")
    for machine in machines:
        browser.choose("machine", machine["name"])
        assert not browser.text("notice"), machine
        for seed in ["&seed=1", "&seed=2"] * machine["seeded"] + [""] * machine["manual"]:
            # Without a seed there are no clients, and some machines take no step until they get a request.
            requests = [] if seed else browser.js("playground.played.requests")
            first = f"1:{requests[0]}:1," if requests else ""
            link = f"machine={machine['name']}&nodes=5{seed}&actions={first}9:crash:2"
            native = json.loads(simulator("playground", "--play", f"{link}&step=1500"))
            assert browser.js(f"playground.core.call('{link}', 1500)") == native and native["steps"] >= 9, (
                link
            )
    record_property("page", f"{len(machines)} machines, {playground.stat().st_size // 1000} kB")


def test_each_story_shows_its_own_messages_before_their_captions(browser, playground):
    browser.open(playground)
    browser.choose("speed", "0.25")
    browser.js("""window.drawings = [];
        new MutationObserver(() => drawings.push({
            step: playground.cursor,
            words: $('words').textContent,
            names: [...document.querySelectorAll('#stage [data-name]')].map(arrow => arrow.dataset.name),
        })).observe($('stage'), {childList: true, subtree: true})""")
    for story in browser.js("playground.index.stories"):
        browser.js("playground.work.then(() => drawings.length = 0)")
        assert browser.text("title") == story["title"]
        steps = {caption["text"]: caption["step"] for caption in story["captions"]}
        for at, (text, step) in enumerate(steps.items()):
            if at > 0:
                browser.tap("#next")
            browser.wait_for(f"playground.cursor == {step} && !playground.playing")
            assert browser.text("words") == text
        frames = browser.js("drawings")
        assert all(steps.get(frame["words"], frame["step"]) == frame["step"] for frame in frames), story
        drawn = {name for frame in frames for name in frame["names"]}
        assert drawn == {name for caption in story["captions"] for name in caption["messages"]}, (
            drawn,
            story,
        )
        assert ("Failed" in browser.text("violated")) == ("splits" in story["title"])
        if "Locks" in story["title"]:
            assert set(browser.each(".arrow", "it.dataset.way")) == {"client A>store", "store>client A"}
        browser.tap("#next")


def assert_fits(browser, name):
    assert not browser.overflows(), name
    stage, *texts = browser.each("#stage, #stage text", "it.getBoundingClientRect().toJSON()")
    for low, high in [("left", "right"), ("top", "bottom")]:
        assert all(stage[low] <= text[low] and text[high] <= stage[high] for text in texts), name
    rows = browser.each("#logs tr", "[...it.cells].map(cell => cell.getBoundingClientRect().left).join()")
    assert len(set(rows)) <= 1, f"the indexes of the logs line up: {name}"


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desktop", "phone"])
def test_each_caption_fits_the_screen(browser, playground, size, scheme):
    browser.emulate(size, scheme, motion="reduce")
    browser.open(playground)
    for story in browser.js("playground.index.stories"):
        for caption in story["captions"]:
            browser.js("playground.work")
            assert browser.text("words") == caption["text"]
            assert set(browser.each(".arrow[data-name]", "it.dataset.name")) <= set(caption["messages"])
            assert_fits(browser, caption)
            # With reduced motion, a key advances at once.
            browser.press(" ")


def test_each_machine_fits_a_phone(browser, playground):
    browser.emulate(PHONE, "dark", motion="reduce")
    browser.open(playground)
    assert not browser.js("$('trace').open")
    browser.tap("#trace summary")
    for machine in browser.js("playground.index.machines"):
        link = f"machine={machine['name']}&nodes=7{'&seed=1' * machine['seeded']}&step=300"
        browser.js(f"playground.follow('{link}')")
        assert not browser.text("notice"), link
        assert_fits(browser, link)


def test_link_repeats_the_clicks_and_a_damaged_one_is_harmless(browser, simulator, playground):
    browser.emulate(motion="reduce")
    browser.open(playground, "#machine=raft&nodes=3&step=40")
    browser.tap("#trace summary")

    def act(verb, steps):
        browser.tap(f"[data-verb={verb}]")
        browser.js("playground.work")
        browser.press(*["ArrowRight"] * steps)

    browser.tap("[data-node='2']")
    act("write", 1)
    browser.press("ArrowLeft")
    browser.tap(".arrow.flying[data-name=AppendEntries] circle")
    act("lose", 6)
    browser.click("[data-lane=n1]")
    act("crash", 9)
    browser.js("playground.jump(44); document.querySelector(`[data-node='3']`).focus()")
    browser.press("Enter")
    act("isolate", 20)
    browser.wait_for("location.hash == playground.link")
    digest = "playground.core.call(playground.address, playground.cursor).then(played => played.digest)"
    link = browser.js("location.hash")
    before = browser.js(digest)
    panels = browser.text("panels")
    assert re.search(r"actions=41:write:2,42:lose:\d+,45:isolate:3&", link), link
    browser.open(playground, link)
    assert (browser.js(digest), browser.text("panels")) == (before, panels)
    assert json.loads(simulator("playground", "--play", link[1:]))["digest"] == before
    browser.tap("#copy button:last-child")
    browser.wait_for("$('copied').textContent.includes('script.isolate(NodeId::new(3));')")
    for damaged in [
        link.replace(":isolate:3", ":isolate:77"),
        link.replace("nodes=3", "nodes=%3Cb%3E"),
        "#%",
    ]:
        browser.open(playground, damaged)
        assert "This link is damaged" in browser.text("notice"), damaged
    browser.open(playground, re.sub("version=\\w+", "version=0", link))
    assert "another version" in browser.text("notice")


def test_tutorial_of_the_protocols_leads_to_what_it_says(browser, playground):
    browser.open(playground)
    browser.choose("speed", "0.25")
    browser.press("End")

    def act(node, verb, condition):
        browser.tap(f"[data-node='{node}']")
        browser.tap(f"[data-verb={verb}]")
        browser.wait_for(condition)

    leader = "playground.scenario.nodes.find(node => node.label == 'Leader t2')?.node"
    committed = "document.querySelectorAll('#logs td .solid').length"
    act(2, "crash", leader)
    act(browser.js(leader), "write", f"{committed} == 7")
    act(2, "restart", f"{committed} == 9")
