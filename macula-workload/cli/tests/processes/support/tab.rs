//! A tab of the browser, which a user operates with clicks and keys.

use serde_json::{Value, json};

use crate::browser::Browser;

/// Keys in the notation of the driver.
const ENTER: &str = "\u{e007}";
const SELECT_ALL: &str = "\u{e009}a\u{e000}";

pub(super) struct Tab<'a> {
    browser: &'a Browser,
    handle: Value,
}

impl<'a> Tab<'a> {
    /// Signs in with the sample name of a role: Ada as the customer, and Sam as the staff.
    pub(super) fn sign_in(browser: &'a Browser, address: &str, tenant: &str, role: &str) -> Self {
        let handle = json!({ "handle": browser.command("window/new", &json!({}))["handle"] });
        let tab = Self { browser, handle };
        let recorder = json!({ "source": include_str!("recorder.js") });
        tab.front().devtools("Page.addScriptToEvaluateOnNewDocument", &recorder);
        // Animations take much CPU time without a GPU.
        let motion = json!({ "name": "prefers-reduced-motion", "value": "reduce" });
        tab.front().devtools("Emulation.setEmulatedMedia", &json!({ "features": [motion] }));
        tab.resize(900, 600);
        browser.command("url", &json!({ "url": format!("http://{address}/") }));

        tab.choose("role", role);
        let field = tab.element("//input[@name='tenant']");
        let keys = format!("{SELECT_ALL}{tenant}{ENTER}");
        browser.command(&format!("{field}/value"), &json!({ "text": keys }));
        tab.until("document.querySelector('.app[data-status=ready]')");
        tab
    }

    pub(super) fn run(&self, script: &str) -> Value {
        self.front().run(script)
    }

    pub(super) fn until(&self, expression: &str) {
        self.front().until(expression);
    }

    /// Waits until the elements of a selector have these texts.
    pub(super) fn until_shows(&self, selector: &str, texts: &[&str]) {
        let expected = json!(json!(texts).to_string());
        self.until(&format!("JSON.stringify(texts('{selector}')) === {expected}"));
    }

    pub(super) fn until_step(&self, name: &str) {
        self.until(&format!("document.querySelector('.chat[data-step={name}]')"));
    }

    pub(super) fn texts(&self, selector: &str) -> Vec<String> {
        serde_json::from_value(self.run(&format!("return texts('{selector}')"))).unwrap()
    }

    /// Clicks the button or the link with a text.
    pub(super) fn click(&self, text: &str) {
        self.click_at(&format!("//button[.='{text}'] | //a[strong='{text}']"));
    }

    /// Presses Enter on an element, which the focus scrolls into view.
    pub(super) fn press(&self, selector: &str) {
        self.run(&format!("document.querySelector('{selector}').focus()"));
        let keys = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": ENTER }));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": keys });
        self.browser.command("actions", &json!({ "actions": [keyboard] }));
    }

    pub(super) fn choose(&self, select: &str, value: &str) {
        self.click_at(&format!("//select[@name='{select}']/option[@value='{value}']"));
    }

    pub(super) fn write(&self, keys: &str) {
        let field = self.element("//textarea");
        self.browser.command(&format!("{field}/value"), &json!({ "text": keys }));
    }

    pub(super) fn send(&self, text: &str) {
        self.write(&format!("{text}{ENTER}"));
    }

    pub(super) fn reload(&self) {
        self.run("window.isOld = true; location.reload()");
        self.until("!window.isOld && document.querySelector('.app[data-status=ready]')");
    }

    pub(super) fn resize(&self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.front().devtools("Emulation.setDeviceMetricsOverride", &size);
    }

    fn click_at(&self, path: &str) {
        self.browser.command(&format!("{}/click", self.element(path)), &json!({}));
    }

    /// Waits for the element of an XML path, and returns its path for the driver.
    fn element(&self, path: &str) -> String {
        self.until(&format!("document.evaluate({}, document).iterateNext()", json!(path)));
        let found = self.browser.command("element", &json!({ "using": "xpath", "value": path }));
        let id = found.as_object().unwrap().values().next().unwrap();
        format!("element/{}", id.as_str().unwrap())
    }

    fn front(&self) -> &Browser {
        self.browser.command("window", &self.handle);
        self.browser
    }
}
