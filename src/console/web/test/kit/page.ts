// A visitor's browser tab.
import type { Browser, BrowserContextOptions, Locator, Page } from "playwright-core";
import { href, type LinkParams, type View } from "../../src/url";
import { PASSWORD } from "./cluster";
import { TIMEOUT_MS, until } from "./programs";

export class Tab {
  readonly page: Page;
  readonly base: string;
  /** What must never happen: exceptions, dialogs, violations of the content policy, requests to other hosts. */
  readonly faults: string[] = [];

  private constructor(page: Page, base: string) {
    this.page = page;
    this.base = base;
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => this.faults.push(String(error.stack)));
    page.on(
      "console",
      (message) => /Content Security Policy|Trusted/i.test(message.text()) && this.faults.push(message.text()),
    );
    page.on(
      "request",
      (request) =>
        request.url().startsWith(base) || /^(data|blob):/.test(request.url()) || this.faults.push(request.url()),
    );
    page.on("dialog", (dialog) => {
      if (dialog.type() !== "beforeunload") this.faults.push(`dialog: ${dialog.message()}`);
      void dialog.accept();
    });
  }

  static async open(browser: Browser, base: string, options: BrowserContextOptions = {}): Promise<Tab> {
    // The browser does not know the CA that the test has made.
    const context = await browser.newContext({
      ignoreHTTPSErrors: true,
      viewport: { width: 1360, height: 850 },
      permissions: ["clipboard-read", "clipboard-write"],
      ...options,
    });
    const tab = new Tab(await context.newPage(), base);
    await tab.page.goto(base);
    return tab;
  }

  /** Opens another tab of the same browser. A duplicate has a copy of this one's sessionStorage. */
  async another(kind: "duplicate" | "new"): Promise<Tab> {
    const opened = this.page.context().waitForEvent("page");
    await this.page.evaluate(`void open(${JSON.stringify(this.base)}, "", "${kind === "new" ? "noopener" : ""}")`);
    return new Tab(await opened, this.base);
  }

  /** A headless browser has no tabs in the background. */
  async setHidden(hidden: boolean): Promise<void> {
    await this.page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange", { bubbles: true }));
    }, hidden);
  }

  /** Gathers the messages of the WebSockets that open from now on. */
  messages(): string[] {
    const all: string[] = [];
    this.page.on("websocket", (socket) => socket.on("framereceived", ({ payload }) => all.push(String(payload))));
    return all;
  }

  /** Types at the end of the value's first line. */
  async type(text: string): Promise<void> {
    await this.page.getByRole("textbox", { name: "Value" }).focus();
    await this.page.keyboard.press("Control+Home");
    await this.page.keyboard.press("End");
    await this.page.keyboard.type(text);
  }

  /** Whether the text is in the page at this moment. */
  async has(text: string | RegExp): Promise<boolean> {
    return (await this.page.getByText(text).count()) > 0;
  }

  async logIn(user: string, password = PASSWORD): Promise<void> {
    await this.page.getByLabel("User").fill(user);
    await this.page.getByLabel("Password").fill(password);
    await this.page.keyboard.press("Enter");
  }

  async go(view: View, params: LinkParams = {}): Promise<void> {
    await this.page.goto(this.base + href(view, params));
    // The page follows its URL in a later task.
    await this.page.evaluate("new Promise((done) => setTimeout(done))");
  }

  button(name: string): Locator {
    return this.page.getByRole("button", { name, exact: true });
  }

  link(name: string): Locator {
    return this.page.getByRole("link", { name, exact: true });
  }

  /** Waits until the text is visible in the view, or in a part of it. */
  async sees(text: string | RegExp, within = "main"): Promise<void> {
    await this.page.locator(within).getByText(text).filter({ visible: true }).first().waitFor();
  }

  /** Like `sees`, for the tree of keys. A slow server ends a page early, so this asks for further ones. */
  async seesInTree(text: string | RegExp): Promise<void> {
    const tree = this.page.getByRole("tree");
    const [wanted, more] = [tree.getByText(text).filter({ visible: true }), tree.getByText("Show more")];
    for (;;) {
      await wanted.or(more).first().waitFor();
      if ((await wanted.count()) > 0) return;
      await more.first().click();
    }
  }

  async copiedCommand(within = "footer"): Promise<string> {
    await this.page.evaluate(() => navigator.clipboard.writeText(""));
    await this.page.locator(within).getByRole("button").first().click();
    return until("the copy", () => this.page.evaluate(() => navigator.clipboard.readText()));
  }
}
