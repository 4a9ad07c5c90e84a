"""Headless Chromium, for the report's benchmark, and for the tests of reports and the manual."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import TimeoutException
from selenium.webdriver.support.wait import WebDriverWait

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
DRIVER = shutil.which("chromedriver")
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-proxy-server",
    "--remote-debugging-pipe",
    "--window-size=1280,1000",
)


def chromium() -> webdriver.Chrome:
    """A browser with an empty profile that logs its console and requests; a context manager."""
    if not (CHROMIUM and DRIVER):  # Selenium would download them
        raise FileNotFoundError("chromium and chromedriver must be on PATH")
    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    for flag in FLAGS:
        options.add_argument(flag)
    if os.geteuid() == 0:  # Chromium's sandbox does not start as root
        options.add_argument("--no-sandbox")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    return webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER))


def open_report(browser: webdriver.Chrome, page: Path) -> float:
    """Open a report; returns the seconds from navigation until its charts were painted."""
    browser.get(page.resolve().as_uri())
    drawn = "return performance.getEntriesByName('drawn')[0]?.startTime"
    try:
        return WebDriverWait(browser, 60, 0.05).until(lambda _: browser.execute_script(drawn)) / 1e3
    except TimeoutException as error:
        error.add_note(f"the console shows {browser.get_log('browser')}")
        raise
