"""The manual builds strictly, and its site works in a real browser."""

import json
import os
import runpy
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from launching import wait_for
from locations import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, ROOT / "docs/build_site.py", folder], check=True)
    return folder


def test_no_table_list_or_listing_is_left_as_text(site):
    """Python-Markdown needs blank lines where GitHub does not."""
    pages = list(site.rglob("index.html"))
    assert len(pages) > len(list(ROOT.glob("docs/**/*.md")))
    left = ("|---", "```", "\n- ", "\n1. ")
    assert not [(page, mark) for page in pages for mark in left if mark in page.read_text()]


@pytest.fixture
def browser(site):
    """At the site's first page.  It must log no error, and load nothing from elsewhere."""
    tools = runpy.run_path(str(ROOT / "benchmarks/browser.py"))
    if not (tools["CHROMIUM"] and tools["DRIVER"]) and not os.environ.get("CI"):
        pytest.skip("needs chromium and chromedriver")
    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.daemon_threads = False  # so that closing it waits for them
        (thread := threading.Thread(target=server.serve_forever)).start()
        try:
            with tools["chromium"]() as browser:
                browser.get(home := f"http://127.0.0.1:{server.server_port}/")
                yield browser
                assert [one for one in browser.get_log("browser") if one["level"] != "INFO"] == []
                log = [json.loads(e["message"])["message"] for e in browser.get_log("performance")]
        finally:
            server.shutdown()
            thread.join()
    sent = [one["params"] for one in log if one["method"] == "Network.requestWillBeSent"]
    urls = {one["request"]["url"] for one in sent if one["documentURL"].startswith(home)}
    assert {url for url in urls if not url.startswith(("data:", home))} == set()


def test_navigation_and_diagram(browser):
    for link, title in (("Guide", "Installation"), ("How it works", "How it works")):
        browser.find_element("link text", link).click()
        wait_for(lambda title=title: browser.title.startswith(title))
    wait_for(
        lambda: browser.find_element("css selector", "article img").get_property("naturalWidth")
    )
    assert "Fork server" in browser.find_element("css selector", "article table").text


def search(browser, query):
    """Enter the query in the search dialog, and return the addresses of the first results."""
    dialog = "[...document.body.children].find(one => one.shadowRoot)?.shadowRoot"

    def results():
        script = f"return [...{dialog}.querySelectorAll('a[href]')].map(one => one.href)"
        links = map(urlsplit, browser.execute_script(script))
        return [f"{link.path}#{link.fragment}".rstrip("#") for link in links]

    field = wait_for(lambda: browser.execute_script(f"return {dialog}?.querySelector('input')"))
    if not field.is_displayed():
        browser.find_element("css selector", ".md-search__button").click()
        wait_for(field.is_displayed)
    browser.execute_script("arguments[0].select(); document.execCommand('delete')", field)
    wait_for(lambda: not results())
    # Pasted, because each typed letter would show the results of a shorter query first.
    browser.execute_cdp_cmd("Input.insertText", {"text": query})
    return wait_for(results)


def test_search_finds_headings_and_keys_but_no_page_for_developers(site, browser):
    found = search(browser, "Kubernetes")
    assert {"/guide/clusters/#kubernetes", "/reference/clusters/#kubernetes"} <= set(found)
    assert 'id="kubernetes"' in (site / "repository/CONTRIBUTING/index.html").read_text()
    assert not [one for one in found if "CONTRIBUTING" in one]
    assert "/reference/configuration/#snapshot" in search(browser, "scrub_every_s")


def test_the_search_index_has_all_pages_for_users_and_no_others(site):
    sections = json.loads((site / "search.json").read_text())["items"]
    pages = [*ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/reference/*.md")]
    expected = {"", "repository/", *(f"{page.parent.name}/{page.stem}/" for page in pages)}
    assert {section["location"].partition("#")[0] for section in sections} == expected
