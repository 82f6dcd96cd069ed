//! Sessions of operators, for programs and for the pages.

use super::*;

/// A browser that stores cookies.
pub(super) struct Browser {
    pub(super) router: Router,
    pub(super) cookies: Mutex<HashMap<String, String>>,
}

impl Browser {
    pub(super) fn new() -> Self {
        Self {
            router: validated_manager_router(test_server(test_config()).api, Path::new("/nowhere")),
            cookies: Mutex::default(),
        }
    }

    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, String, String) {
        let cookies: Vec<String> = self.cookies.lock().iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut request = Request::builder().method(method).uri(path).header(header::COOKIE, cookies.join("; "));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.router.clone().oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap();
        for cookie in response.headers().get_all(header::SET_COOKIE) {
            let (name, rest) = cookie.to_str().unwrap().split_once('=').unwrap();
            self.cookies.lock().insert(name.to_owned(), rest.split(';').next().unwrap().to_owned());
        }
        let location = response.headers().get(header::LOCATION).map_or("", |value| value.to_str().unwrap()).to_owned();
        let (status, text) = status_and_body(response).await;
        (status, location, text)
    }

    /// Removes the cookies whose names begin with `prefix`, and returns their values.
    pub(super) fn take_cookies(&self, prefix: &str) -> String {
        self.cookies.lock().extract_if(|key, _| key.starts_with(prefix)).map(|(_, value)| value).collect()
    }

    pub(super) async fn sign_in(&self, name: &str, password: &str) -> (u16, String, String) {
        self.request(Method::POST, "/web/login", &[], &format!("name={name}&password={password}&to=%2Fweb%2Fnone"))
            .await
    }
}

#[tokio::test]
async fn pages_require_sign_in() {
    let browser = Browser::new();
    for path in ["/web/", "/web/users", "/web/login", "/web/none?a=b"] {
        let (status, _, page) = browser.request(Method::GET, path, &[], "").await;
        assert_eq!(status, 200, "{path}: {page}");
        assert!(page.contains("name=\"password\""), "{path}: {page}");
    }
    assert_eq!(browser.request(Method::GET, "/web/none?parts=x", &[], "").await.0, 401);
    let (status, _, page) = browser.sign_in("ann", "no").await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("Wrong name or password"), "{page}");
    assert!(page.contains("value=\"ann\""), "{page}");
    let (status, location, _) = browser.sign_in("ann", "pwd").await;
    assert_eq!((status, location.as_str()), (303, "/web/none"));
    let (status, _, page) = browser.request(Method::GET, "/web/none", &[], "").await;
    assert_eq!(status, 404, "{page}");
    assert!(page.contains("signed in as ann"), "{page}");
    let (_, _, page) = browser.request(Method::GET, "/web/none", &[("accept-language", "zh-CN")], "").await;
    assert!(page.contains("已登录 ann"), "{page}");
}

#[tokio::test]
async fn processes_page_points_to_wkctl_without_supervisor() {
    let browser = Browser::new();
    browser.sign_in("ann", "pwd").await;
    let (status, _, page) = browser.request(Method::GET, "/web/processes", &[], "").await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("This node runs on systemd units"), "{page}");
    assert!(page.contains("wkctl status"), "{page}");
    assert!(!page.contains("ask=scale"), "the page must not offer scaling");
    assert_eq!(browser.request(Method::GET, "/web/processes/%3Cscript%3E", &[], "").await.0, 404);
}

#[tokio::test]
async fn post_requires_csrf_token_and_same_origin() {
    let browser = Browser::new();
    browser.sign_in("ann", "pwd").await;
    let (_, _, page) = browser.request(Method::GET, "/web/none", &[], "").await;
    let csrf_token = page.split("name=\"form\" value=\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    let valid_form = format!("form={csrf_token}");
    for (headers, body) in [(&[][..], "form=x"), (&[], ""), (&[("sec-fetch-site", "cross-site")], valid_form.as_str())]
    {
        browser.request(Method::POST, "/web/sign-out", headers, body).await;
        assert!(
            browser.request(Method::GET, "/web/none", &[], "").await.2.contains("signed in as ann"),
            "{headers:?} {body}"
        );
    }
    assert_eq!(
        browser.request(Method::POST, "/web/sign-out", &[("sec-fetch-site", "same-origin")], &valid_form).await.0,
        303
    );
    assert!(browser.request(Method::GET, "/web/none", &[], "").await.2.contains("name=\"password\""));
}

#[tokio::test]
async fn manager_login_returns_token_with_rights() {
    let browser = Browser::new();
    let login = |name: &'static str| {
        let body = format!(r#"{{"username":"{name}","password":"{}"}}"#, if name == "ann" { "pwd" } else { name });
        let browser = &browser;
        async move {
            let (status, _, text) = browser.request(Method::POST, "/manager/login", &[], &body).await;
            let response: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!((status, &response["username"]), (200, &name.into()));
            (
                format!("Bearer {}", response["token"].as_str().unwrap()),
                response["permissions"].as_str().unwrap().to_owned(),
            )
        }
    };
    let (ann, ann_rights) = login("ann").await;
    let (guest, guest_rights) = login("guest").await;
    assert_eq!((ann_rights.as_str(), guest_rights.as_str()), ("*:*", "*:r"));
    let elect = |token: String| {
        let browser = &browser;
        async move { browser.request(Method::POST, "/cluster/slots/1/election", &[("authorization", &token)], "{}").await.2 }
    };
    assert_eq!(elect(ann).await, OK_BODY);
    assert!(elect(guest).await.contains("没有权限"));
    assert!(elect("Bearer x".into()).await.contains("invalid number of segments"));
}

#[tokio::test]
async fn overview_renders_without_supervisor() {
    let browser = Browser::new();
    browser.sign_in("ann", "pwd").await;
    let (status, _, page) = browser.request(Method::GET, "/web/?span=6h", &[], "").await;
    assert_eq!(status, 200, "{page}");
    assert!(page.contains("the supervisor is not responding"), "{page}");
    assert!(page.contains("The last 6 hours"), "{page}");
    let (status, _, fragment) = browser.request(Method::GET, "/web/?parts=past", &[], "").await;
    assert_eq!(status, 200, "{fragment}");
    assert!(fragment.contains("Clients connected"), "{fragment}");
    assert!(!fragment.contains("<html"), "{fragment}");
    assert_eq!(browser.request(Method::GET, "/web/?parts=other", &[], "").await.0, 404);
}
