//! An operator who uses the forms of the manager, without a browser.

use anyhow::ensure;
use reqwest::header::{ACCEPT_LANGUAGE, CONTENT_TYPE, COOKIE, SET_COOKIE};
use reqwest::redirect::Policy;
use reqwest::{Client, Response};

use crate::http::{client_builder, read_body};
use crate::node::Node;

/// A session of an operator.
#[derive(Debug)]
pub struct ManagerSession {
    http: Client,
    base_url: String,
    cookies: String,
}

impl ManagerSession {
    /// Signs in. `None`: name or password are refused.
    ///
    /// # Errors
    /// The manager does not answer.
    pub async fn sign_in(node: &Node, name: &str, password: &str) -> anyhow::Result<Option<Self>> {
        let base_url = node.manager_api().await?.base_url().to_owned();
        let session =
            Self { http: client_builder().redirect(Policy::none()).build()?, base_url, cookies: String::new() };
        let response = session.post("/web/login", format!("name={name}&password={password}")).await?;
        ensure!(!response.status().is_server_error(), "the sign-in is answered with {}", response.status());
        let headers = response.headers().get_all(SET_COOKIE);
        let cookies: Vec<&str> = headers.iter().filter_map(|header| header.to_str().ok()?.split(';').next()).collect();
        Ok(response.status().is_redirection().then(|| Self { cookies: cookies.join("; "), ..session }))
    }

    async fn post(&self, path: &str, body: String) -> anyhow::Result<Response> {
        let request = self.http.post(format!("{}{path}", self.base_url)).header(COOKIE, &self.cookies);
        Ok(request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(body).send().await?)
    }

    /// Returns the text of a page.
    ///
    /// # Errors
    /// No answer, or one that is no success.
    pub async fn get(&self, path: &str) -> anyhow::Result<String> {
        self.get_in("en", path).await
    }

    /// Returns the text of a page in a language, such as `zh-CN`.
    ///
    /// # Errors
    /// No answer, or one that is no success.
    pub async fn get_in(&self, language: &str, path: &str) -> anyhow::Result<String> {
        let request = self.http.get(format!("{}{path}", self.base_url)).header(COOKIE, &self.cookies);
        let response = request.header(ACCEPT_LANGUAGE, language).send().await?;
        ensure!(response.status().is_success(), "GET {path} is answered with {}", response.status());
        read_body(response).await
    }

    /// Sends a form. `fields` are encoded as in a URL.
    ///
    /// # Errors
    /// No answer, or one that is no redirect.
    pub async fn submit(&self, path: &str, fields: &str) -> anyhow::Result<()> {
        self.submit_for_notice(path, fields).await.map(drop)
    }

    /// Like [`Self::submit`]. Returns the cookie with the notice for the next page, encoded as in a URL.
    ///
    /// # Errors
    /// No answer, or one that is no redirect.
    pub async fn submit_for_notice(&self, path: &str, fields: &str) -> anyhow::Result<String> {
        let response = self.post(path, format!("form={}&{fields}", self.get("/web/session").await?)).await?;
        ensure!(response.status().is_redirection(), "POST {path} is answered with {}", response.status());
        Ok(response.headers().get(SET_COOKIE).map_or(Ok(""), |cookie| cookie.to_str())?.to_owned())
    }
}
