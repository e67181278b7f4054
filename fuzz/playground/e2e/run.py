#!/usr/bin/env python3
"""Opens reports and the playground as files in headless Chromium, and uses them.

    cargo build --release -p quorate-sim-cli -p quorate-sim --bins --examples
    fuzz/playground/e2e/run.py target/release [--screenshots FOLDER]
"""

import argparse
import base64
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import traceback

TIMEOUT = 120


class Browser:
    """One tab, over the DevTools protocol on a pipe. Collects errors, and requests other than for the page."""

    def __init__(self, profile):
        (theirs_in, self.output), (self.input, theirs_out) = os.pipe(), os.pipe()
        command = f'exec chromium "$@" 3<&{theirs_in} 4>&{theirs_out} 2>/dev/null'
        options = ["--headless", "--no-sandbox", "--remote-debugging-pipe", f"--user-data-dir={profile}"]
        self.process = subprocess.Popen(["bash", "-c", command, "-", *options], pass_fds=[theirs_in, theirs_out])
        os.close(theirs_in), os.close(theirs_out)
        self.buffer, self.number, self.session, self.problems = b"", 0, {}, []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self.session = self.call("Target.attachToTarget", targetId=target, flatten=True)
        for domain in ["Runtime", "Network", "Log"]:
            self.call(f"{domain}.enable")
        self.call("Emulation.setDeviceMetricsOverride", width=1400, height=950, deviceScaleFactor=1, mobile=False)

    def call(self, method, **parameters):
        self.number += 1
        os.write(self.output, json.dumps({"id": self.number, "method": method, "params": parameters, **self.session}).encode() + b"\0")
        while True:
            while b"\0" not in self.buffer:
                read = os.read(self.input, 1 << 20)
                assert read, "Chromium has ended"
                self.buffer += read
            text, self.buffer = self.buffer.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self.number:
                assert "error" not in message, message
                return message["result"]
            url = message.get("params", {}).get("request", {}).get("url", "file:")
            if message.get("method") in ["Runtime.exceptionThrown", "Log.entryAdded"] or not url.startswith(("file:", "data:")):
                self.problems.append(message["params"])

    def js(self, expression):
        answer = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def until(self, condition):
        end = time.monotonic() + TIMEOUT
        while not self.js(f"Boolean({condition})"):
            assert time.monotonic() < end, f"never: {condition}"
            time.sleep(0.02)

    def open(self, path, link=""):
        self.call("Page.navigate", url="about:blank")
        self.call("Page.navigate", url=f"file://{path}{link}")
        self.until("document.body && 'ready' in document.body.dataset")

    def text(self, id):
        return self.js(f"document.getElementById('{id}').textContent")

    def click(self, selector):
        self.js(f"document.querySelector({json.dumps(selector)}).dispatchEvent(new MouseEvent('click', {{bubbles: true}}))")

    def press(self, *keys):
        for key in keys:
            self.call("Input.dispatchKeyEvent", type="keyDown", key=key)

    def choose(self, id, value):
        self.js(f"$('{id}').value = {json.dumps(value)}; $('{id}').dispatchEvent(new Event('change')); playground.work")

    def screenshot(self, folder, name):
        if folder:
            (folder / f"{name}.png").write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


def simulator(scope, *arguments):
    done = subprocess.run([scope.target / "quorate-sim", *map(str, arguments)], capture_output=True, text=True, timeout=30 * 60)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout


def step_through(scope, path, name):
    browser = scope.browser
    browser.open(path)
    assert not browser.text("notice"), browser.text("notice")
    browser.screenshot(scope.screenshots, name)
    browser.press("Home", *["ArrowRight"] * 8, "PageDown", "ArrowLeft")
    step, events = browser.js("view.cursor"), browser.text("events")
    assert step > 0 and events, name
    browser.open(path, browser.js("location.hash"))
    assert (browser.js("view.cursor"), browser.text("events")) == (step, events), "the address holds the step"
    browser.press("End")
    assert browser.js("view.cursor == view.run.last")


def reports(scope):
    "a page of each machine opens and steps, and the same run gives the same bytes"
    for machine in simulator(scope, "--list").split():
        pages = [scope.directory / f"{machine}{copy}.html" for copy in ["", "-again"]]
        for page in pages:
            simulator(scope, "--machine", machine, "--nodes", 3, "--seed", 2, "--report", page)
        assert pages[0].read_bytes() == pages[1].read_bytes(), machine
        step_through(scope, pages[0], f"report-{machine}")


def violations(scope):
    "the pages of the example with its planted bug, and of a search, show the violation"
    planted = subprocess.run([scope.target / "examples/simulated_register", "--planted"], capture_output=True, text=True)
    step_through(scope, re.search("page: (.*)", planted.stderr)[1], "planted")
    browser = scope.browser
    assert "Violated: an acknowledged number is on disk" == browser.text("title")
    shrunk = browser.js("view.run.last")
    browser.click("#top button[aria-pressed=false]")
    assert browser.js("view.run.last") >= shrunk
    simulator(scope, "explore", "--machine", "three-phase", "--report", scope.directory / "explore.html")
    step_through(scope, scope.directory / "explore.html", "explore")
    browser.click("[data-frame]")
    assert browser.js("document.querySelectorAll('#events .now.chosen').length") >= 1, "a click selects a message"
    browser.click("#filter label:nth-of-type(3) input")
    assert not browser.js("document.querySelector('[data-lane=n1]')"), "the filter hides a node"


def large(scope):
    "a run of 20,000 steps has less than 2 MB"
    steps = lambda seed: json.loads(simulator(scope, "--machine", "lock", "--seed", seed, "-o", "json"))["events"]
    seed, count = next((seed, count) for seed in range(500) if 20_000 <= (count := steps(seed)) < 22_000)
    page = scope.directory / "large.html"
    simulator(scope, "--machine", "lock", "--seed", seed, "--report", page)
    assert page.stat().st_size < 2_000_000, page.stat().st_size
    scope.browser.open(page)
    return f"{count} steps, {page.stat().st_size // 1000} kB, opened in {scope.browser.js('performance.now()') / 1000:.2f} s"


def markup(scope):
    "markup in a trace is shown as text"
    evil = "</script><img src=x onerror=\"document.title='owned'\">"
    events = [
        {"kind": "state", "label": evil, "fields": [[evil, evil]]},
        {"kind": "send", "frame": 1, "to": 2, "name": evil, "text": evil, "fate": evil},
        {"kind": "actor", "name": evil, "label": evil},
        {"kind": "violation", "invariant": evil, "text": evil},
    ]
    lines = [{"version": 1}] + [{"step": step, "micros": 0, "node": 1, **event} for step, event in enumerate(events)]
    (scope.directory / "evil.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    simulator(scope, "view", scope.directory / "evil.jsonl", "--report", scope.directory / "evil.html")
    scope.browser.open(scope.directory / "evil.html", "#run=constructor&step=%3Cb%3E")
    assert scope.browser.text("seen") == evil and not scope.browser.js("document.querySelector('img')")


def playground(scope):
    "the playground has less than 1 MB, and computes what the native program does for each machine"
    simulator(scope, "playground", "--output", scope.playground)
    assert scope.playground.stat().st_size < 1_000_000, scope.playground.stat().st_size
    browser = scope.browser
    browser.open(scope.playground)
    browser.until("playground.view.cursor > 25")
    browser.screenshot(scope.screenshots, "playground")
    machines = browser.js("playground.index.machines")
    for machine in machines:
        browser.choose("machine", machine["name"])
        assert not browser.text("notice"), machine
        for seed in ["&seed=1", "&seed=2"] * machine["seeded"] + [""] * machine["calm"]:
            link = f"machine={machine['name']}&nodes=5{seed}&actions=9:crash:2"
            native = json.loads(simulator(scope, "playground", "--play", f"{link}&step=1500"))
            assert browser.js(f"playground.core.call('{link}', 1500)") == native and native["steps"] >= 9, link
    return f"{len(machines)} machines, {scope.playground.stat().st_size // 1000} kB"


def stories(scope):
    "each story plays to its end"
    browser = scope.browser
    browser.open(scope.playground)
    browser.js("playground.speed = 'fast'")
    for number, story in enumerate(browser.js("playground.index.stories")):
        browser.choose("story", str(number))
        for at, (step, caption) in enumerate(story["captions"]):
            browser.until(f"playground.view.cursor == {step} && playground.goal == null")
            assert caption in browser.text("caption")
            browser.screenshot(scope.screenshots, f"story-{number}-{at}")
            browser.click("#next") if at + 1 < len(story["captions"]) else None
        assert ("Violated" in browser.text("title")) == ("splits" in story["title"])


def links(scope):
    "a link repeats what was clicked, acting in the past branches, and a damaged link is harmless"
    browser = scope.browser
    browser.open(scope.playground, "#machine=raft&nodes=3&step=40")

    def act(choice, verb, steps):
        browser.click(choice)
        browser.click(f"[data-verb={verb}]")
        browser.js("playground.work")
        browser.press(*["ArrowRight"] * steps)

    act("[data-node='2']", "write", 1)
    browser.js("playground.view.go(41)")
    browser.click("#lanes .message:has(.open)")
    browser.screenshot(scope.screenshots, "message")
    browser.click("#lanes .message.chosen")
    act("#lanes .message:has(.open)", "lose", 6)
    act("[data-lane=n1]", "crash", 9)
    browser.js("playground.view.go(44)")
    act("[data-node='3']", "isolate", 20)
    digest = "playground.core.call(playground.address, playground.view.cursor).then(played => played.digest)"
    link, before, events = browser.js("location.hash"), browser.js(digest), browser.text("events")
    assert re.search(r"actions=41:write:2,42:lose:\d+,45:isolate:3&", link), link
    browser.open(scope.playground, link)
    assert (browser.js(digest), browser.text("events")) == (before, events)
    assert json.loads(simulator(scope, "playground", "--play", link[1:]))["digest"] == before
    browser.click("#controls .end button:last-child")
    browser.until("$('copied').textContent.includes('script.isolate(NodeId::new(3));')")
    for damaged in [link.replace(":isolate:3", ":isolate:77"), link.replace("nodes=3", "nodes=%3Cb%3E"), "#%"]:
        browser.open(scope.playground, damaged)
        assert "This link is damaged" in browser.text("notice"), damaged
    browser.open(scope.playground, re.sub("version=\\w+", "version=0", link))
    assert "another version" in browser.text("notice")


def main():
    parts = {part.__name__: part for part in [reports, violations, large, markup, playground, stories, links]}
    path = lambda text: pathlib.Path(text).resolve()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", type=path, help="such as target/release")
    parser.add_argument("--only", choices=parts, nargs="+", default=parts, help="`stories` and `links` need `playground` once")
    parser.add_argument("--screenshots", type=path, help="a folder for a picture of each page")
    scope, results = parser.parse_args(), []
    scope.playground = scope.target / "playground.html"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        scope.directory, scope.browser = pathlib.Path(directory), Browser(f"{directory}/profile")
        for part in map(parts.get, scope.only):
            try:
                scope.browser.problems.clear()
                figures = part(scope)
                assert not scope.browser.problems, scope.browser.problems[:3]
                print(f"ok      {part.__doc__}" + (f" [{figures}]" if figures else ""), flush=True)
                results.append(True)
            except Exception:
                print(f"FAILED  {part.__doc__}\n{traceback.format_exc()}", flush=True)
                results.append(False)
        scope.browser.process.terminate()
        scope.browser.process.wait()
    print(f"{sum(results)} passed, {len(results) - sum(results)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
