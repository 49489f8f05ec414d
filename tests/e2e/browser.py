"""Drive Debian's Chromium in headless mode."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest

from tests.skips import LINUX_ONLY
from zcluster.cli.dashboard.server import Dashboard
from zcluster.cli.dashboard.view import ClusterControls, Language
from zcluster.cli.observe.events import sentence

T = TypeVar("T")
WAIT_S: Final = 60.0
ENTER, ESCAPE, LEFT, RIGHT = "\ue007", "\ue00c", "\ue012", "\ue014"
DRIVER: Final = shutil.which("chromedriver")
BROWSER: Final = shutil.which("chromium")
if "ZCLUSTER_TEST_CALLS_DENIED" in os.environ:
    needs_browser = pytest.mark.skip(reason=f"{LINUX_ONLY} browser: Chromium needs the system calls that are denied")
else:
    needs_browser = pytest.mark.skipif(
        DRIVER is None or BROWSER is None, reason="no browser: apt install chromium chromium-driver"
    )
QUIET: Final = (
    "--headless=new",
    "--no-sandbox",  # root may not have one
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # nobody else is asked for anything
)


class Page:
    """What a person does with a page, and sees of it."""

    def __init__(self, driver: Any) -> None:
        self.driver = driver

    def look(self, width: int, height: int, scheme: str = "light") -> None:
        """Emulate a screen with this size and colour scheme."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        media = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": media})

    def ask(self, script: str) -> Any:
        """The value of an expression in the page."""
        return self.driver.execute_script(f"return {script}")

    def text(self, selector: str) -> str:
        return str(self.ask(f"document.querySelector({selector!r})?.textContent ?? ''"))

    def click(self, name: str) -> None:
        """The button or link of that name, once it can be clicked."""
        self.ask(f"{self._find(name)}.click()")

    def double_click(self, name: str, between: Callable[[], object]) -> None:
        """Double-click a button, or the one that takes its place. `between` waits for the first click's effect."""
        button = self._find(name)
        parent, place = self.ask(f"[{button}.parentElement, [...{button}.parentElement.children].indexOf({button})]")
        click = "new MouseEvent('click', {bubbles: true, detail: arguments[2]})"
        script = f"arguments[0].children[arguments[1]].dispatchEvent({click})"
        self.driver.execute_script(script, parent, place, 1)
        between()
        self.driver.execute_script(script, parent, place, 2)

    def repeat_enter(self) -> None:
        """Send what a keyboard sends while Enter stays down."""
        event = {"type": "keyDown", "key": "Enter", "text": "\r", "windowsVirtualKeyCode": 13, "autoRepeat": True}
        self.driver.execute_cdp_cmd("Input.dispatchKeyEvent", event)

    def _find(self, name: str) -> str:
        """Wait until a button or link can be clicked, and return an expression for it."""
        usable = "!b.disabled && b.checkVisibility()"
        find = f"[...document.querySelectorAll('button, a')].find(b => b.textContent === {name!r} && {usable})"
        self.wait(lambda: self.ask(f"Boolean({find})"), f"button {name}")
        return find

    def see(self, selector: str, text: str) -> None:
        """Wait until an element contains a text."""
        self.wait(lambda: text in self.text(selector), f"{text!r} in {selector}")

    def type(self, selector: str, text: str) -> None:
        """Type into a field, once it is shown."""
        field = self.driver.find_element("css selector", selector)
        self.wait(field.is_displayed, selector)
        field.send_keys(text)

    def question(self) -> Any:
        """Wait for a dialog that asks for confirmation, and return it."""
        from selenium.webdriver.support.expected_conditions import alert_is_present

        return self.wait(lambda: alert_is_present()(self.driver), "a question")

    def press(self, *keys: str) -> None:
        """Keys, wherever the focus is."""
        from selenium.webdriver import ActionChains

        for key in keys:
            ActionChains(self.driver, duration=0).send_keys(key).perform()

    def wait(self, condition: Callable[[], T], what: str) -> T:
        """Until it is true."""
        from selenium.webdriver.support.ui import WebDriverWait

        return WebDriverWait(self.driver, WAIT_S, 0.1).until(lambda _: condition(), f"not seen: {what}")

    def complaints(self) -> list[str]:
        """Errors that the browser has logged since the last time."""
        return [entry["message"] for entry in self.driver.get_log("browser") if entry["level"] == "SEVERE"]


@contextmanager
def serve_dashboard(cluster: ClusterControls) -> Iterator[Dashboard]:
    with Dashboard(cluster, Language("zcluster", sentence)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        server.pulse.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


@contextmanager
def open_browser(profile: Path) -> Iterator[Page]:
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = str(BROWSER)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    for argument in (*QUIET, f"--user-data-dir={profile}"):
        options.add_argument(argument)
    driver = webdriver.Chrome(options, webdriver.ChromeService(DRIVER))
    try:
        yield Page(driver)
    finally:
        driver.quit()
