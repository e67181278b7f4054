"""Drives headless Chromium."""

import base64
import json
import subprocess

from cluster import require, until

DESKTOP = (1400, 950)
PHONE = (360, 740)
COMPLAINTS = ["Runtime.exceptionThrown", "Runtime.consoleAPICalled", "Log.entryAdded"]


class Browser:
    """One tab, over the DevTools protocol on a pipe. Collects errors, and requests to the network."""

    def __init__(self, cluster):
        require("chromium")
        script = "exec chromium --headless --no-sandbox --remote-debugging-pipe --user-data-dir=profile"
        self.process = cluster.spawn("sh", "-c", f"{script} 3<&0 4>&1 >&2", stdout=subprocess.PIPE)
        self.buffer = b""
        self.number = 0
        self.session = {}
        self.problems = []

        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self.session = self.call("Target.attachToTarget", targetId=target, flatten=True)
        for domain in ["Runtime", "Network", "Log"]:
            self.call(f"{domain}.enable")
        self.emulate()

    def emulate(self, size=DESKTOP, scheme="light", motion="no-preference"):
        self.width, height = size
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=self.width,
            height=height,
            deviceScaleFactor=1,
            mobile=size == PHONE,
        )
        media = {"prefers-color-scheme": scheme, "prefers-reduced-motion": motion}
        self.call(
            "Emulation.setEmulatedMedia", features=[{"name": name, "value": media[name]} for name in media]
        )

    def overflows(self):
        return self.js("document.documentElement.scrollWidth") > self.width

    def each(self, selector, expression):
        """The value of an expression for each element `it`."""
        return self.js(f"[...document.querySelectorAll({json.dumps(selector)})].map(it => {expression})")

    def tap(self, selector):
        """Clicks with the mouse, so an element that is covered misses the click."""
        self.js(f"document.querySelector({json.dumps(selector)}).scrollIntoView({{block: 'center'}})")
        box = self.each(selector, "it.getBoundingClientRect().toJSON()")[0]
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for type in ["mousePressed", "mouseReleased"]:
            self.call("Input.dispatchMouseEvent", type=type, x=x, y=y, button="left", clickCount=1)

    def call(self, method, **parameters):
        self.number += 1
        request = {"id": self.number, "method": method, "params": parameters, **self.session}
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self.buffer:
                read = self.process.stdout.read(1 << 20)
                assert read, "Chromium has ended"
                self.buffer += read
            text, self.buffer = self.buffer.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self.number:
                assert "error" not in message, message
                return message["result"]
            url = message.get("params", {}).get("request", {}).get("url", "file:")
            if message.get("method") in COMPLAINTS or not url.startswith(("file:", "data:")):
                self.problems.append(message["params"])

    def js(self, expression):
        answer = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def wait_for(self, condition):
        until(lambda: self.js(f"Boolean({condition})"))

    def open(self, path, link=""):
        self.call("Page.navigate", url="about:blank")
        self.call("Page.navigate", url=f"file://{path}{link}")
        self.wait_for("document.body && 'ready' in document.body.dataset")

    def text(self, id):
        return self.js(f"document.getElementById('{id}').textContent")

    def click(self, selector):
        event = "new MouseEvent('click', {bubbles: true})"
        self.js(f"document.querySelector({json.dumps(selector)}).dispatchEvent({event})")

    def press(self, *keys):
        for key in keys:
            self.call("Input.dispatchKeyEvent", type="keyDown", key=key)

    def choose(self, id, value):
        self.js(f"$('{id}').value = {json.dumps(value)}")
        self.js(f"$('{id}').dispatchEvent(new Event('change', {{bubbles: true}})); playground.work")

    def screenshot(self, path):
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
