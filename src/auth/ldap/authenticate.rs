//! Authenticates a user at the directory: finds the entry, checks the password, reads the groups.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;

use super::{
    config::{Config, DEFAULT_USER_FILTER, Settings},
    connection::{Connection, Entry, Search},
    directory::{Question, Unavailable, bind_account},
    names::{self, NameAttribute, fold},
};
use crate::secret::SecretString;

/// The username and the password of a login. The password is not empty.
pub struct Credentials {
    /// The username in its [folded](fold) form.
    pub username: String,
    pub password: SecretString,
}

/// The result of checking credentials at the directory.
#[derive(Clone)]
pub enum Verdict {
    Accepted(User),
    Refused {
        /// The [`User::name`], if it is known.
        name: Option<String>,
        check: &'static str,
        reason: String,
    },
}

/// A user of the directory. All names are spelled as in the directory.
#[derive(Clone)]
pub struct User {
    /// The canonical username: the first of the entry's usernames, whichever the client has sent.
    pub name: String,
    /// The entry's username that matches the one that the client has sent.
    pub username: String,
    /// The name of the user's alias.
    pub alias: String,
    pub groups: BTreeSet<String>,
}

fn refused(name: Option<String>, check: &'static str, reason: impl Into<String>) -> Verdict {
    Verdict::Refused { name, check, reason: reason.into() }
}

impl Question for Credentials {
    type Answer = Verdict;

    fn ask<'a>(
        &'a self,
        config: &'a Config,
        connection: &'a mut Connection,
    ) -> BoxFuture<'a, Result<Verdict, Unavailable>> {
        Box::pin(Session { config, settings: &config.settings, connection }.authenticate(self))
    }
}

struct Session<'a> {
    config: &'a Config,
    settings: &'a Settings,
    connection: &'a mut Connection,
}

impl Session<'_> {
    async fn authenticate(mut self, credentials: &Credentials) -> Result<Verdict, Unavailable> {
        let (settings, sent) = (self.settings, credentials.username.as_str());
        let password = credentials.password.expose();
        if self.config.has_account() {
            bind_account(self.config, self.connection).await?;
        } else if !self.searches_first() {
            // Each further spelling would have its own count of failed logins.
            if !names::is_plain(sent) {
                return Ok(refused(
                    None,
                    "username",
                    "the username is not in its plain Unicode spelling (NFKC)",
                ));
            }
            let name = match settings.upndomain.as_str() {
                "" => self.direct_dn(sent),
                domain => format!("{sent}@{domain}"),
            };
            if let Some(reason) = self.bind_user(&name, password).await? {
                return Ok(refused(None, "password", reason));
            }
        }

        let places = settings.user_filter(&self.template(), NameAttribute::MARK);
        let places = NameAttribute::all_in(&places.map_err(|why| Unavailable::new("userfilter", why))?);
        let entry = match <[Entry; 1]>::try_from(self.find_users(sent, &places).await?) {
            Ok([entry]) => entry,
            Err(all) => {
                return Ok(refused(None, "userfilter", format!("{} entries match, not 1", all.len())));
            }
        };
        let Some((name, username)) = self.usernames(&entry, &places, sent) else {
            return Ok(refused(None, "userfilter", "the entry shows no username, or another spelling of it"));
        };
        // Users can often edit their own entries. The canonical username must find only this entry,
        // or a user could take the name of another user.
        if fold(&name) != sent
            && !matches!(&self.find_users(&name, &places).await?[..], [only] if only.dn == entry.dn)
        {
            return Ok(refused(None, "userfilter", format!("the username {name:?} is not unique")));
        }

        if self.searches_first() {
            if let Some(reason) = self.bind_user(&entry.dn, password).await? {
                return Ok(refused(Some(name), "password", reason));
            }
            if self.config.has_account() {
                bind_account(self.config, self.connection).await?;
            }
        }
        let alias = match (settings.username_as_alias, entry.texts(&settings.userattr).first()) {
            (true, _) => name.clone(),
            (false, Some(value)) => (*value).to_owned(),
            (false, None) => {
                let reason = format!("the entry has no attribute {}, or it is hidden", settings.userattr);
                return Ok(refused(Some(name), "userattr", reason));
            }
        };
        let groups = self.groups(&entry.dn, &username).await?;
        Ok(Verdict::Accepted(User { name, username, alias, groups }))
    }

    /// Whether a search finds the DN of the user. If not, the user binds first, and then searches.
    fn searches_first(&self) -> bool {
        self.config.has_account() || self.settings.discoverdn
    }

    /// Whether the DN of a user is made of the username.
    fn has_direct_dn(&self) -> bool {
        !self.searches_first() && self.settings.upndomain.is_empty()
    }

    fn direct_dn(&self, username: &str) -> String {
        format!("{}={},{}", self.settings.userattr, ldap3::dn_escape(username), self.settings.userdn)
    }

    /// Returns the template of the user filter.
    ///
    /// If the user binds first, it includes the default filter, so that it finds only that user.
    fn template(&self) -> String {
        match self.settings.userfilter.trim() {
            filter if filter.is_empty() || self.searches_first() => filter.to_owned(),
            filter if filter.starts_with('(') => format!("(&{DEFAULT_USER_FILTER}{filter})"),
            filter => format!("(&{DEFAULT_USER_FILTER}({filter}))"),
        }
    }

    /// Binds as a user. Returns the reason if the directory refuses the credentials.
    async fn bind_user(&mut self, name: &str, password: &str) -> Result<Option<String>, Unavailable> {
        // An empty name or password makes an anonymous bind, which succeeds (RFC 4513, section 5.1).
        if name.is_empty() || password.is_empty() {
            return Ok(Some("the name or the password is empty".to_owned()));
        }
        match self.connection.bind(name, password).await {
            Ok(()) => Ok(None),
            Err(error) if error.is_bad_credentials() => Ok(Some(error.to_string())),
            Err(error) => Err(Unavailable::new("url", format!("the bind of the user failed: {error}"))),
        }
    }

    async fn find_users(
        &mut self,
        username: &str,
        places: &[NameAttribute],
    ) -> Result<Vec<Entry>, Unavailable> {
        let settings = self.settings;
        let filter = encoded("userfilter", settings.user_filter(&self.template(), username))?;
        let mut attributes = vec![settings.userattr.as_str()];
        for place in places {
            if !attributes.iter().any(|known| known.eq_ignore_ascii_case(&place.attribute)) {
                attributes.push(&place.attribute);
            }
        }
        let is_direct = self.has_direct_dn();
        let base = if is_direct { self.direct_dn(username) } else { settings.userdn.clone() };
        let search = Search { subtree: !is_direct, ..self.search(&base, &filter, &attributes) };
        let found = self.connection.search(&search).await;
        found.map_err(|error| Unavailable::new("userdn", format!("the search for the user failed: {error}")))
    }

    /// Returns [`User::name`] and [`User::username`]. `None` if the spelling `sent` is not safe.
    fn usernames(&self, entry: &Entry, places: &[NameAttribute], sent: &str) -> Option<(String, String)> {
        let mut all = Vec::new();
        for place in places {
            all.extend(entry.texts(&place.attribute).into_iter().filter_map(|value| place.username(value)));
        }
        let meant = all.iter().copied().find(|name| fold(name) == sent);
        let (name, username) = match (all.first().copied(), meant) {
            (Some(_), Some(meant)) if self.has_direct_dn() => (meant, meant),
            (Some(first), Some(meant)) => (first, meant),
            // The directory accepts Unicode spellings that `fold` does not unify. Each would have its
            // own count of failed logins, which would bypass the lockout.
            _ if !sent.is_ascii() => return None,
            (Some(first), None) if self.searches_first() => (first, first),
            // The alias must not depend on which of its names the user has sent.
            (None, _) if self.settings.username_as_alias && !self.has_direct_dn() => return None,
            _ => (sent, sent),
        };
        Some((name.to_owned(), username.to_owned()))
    }

    async fn groups(&mut self, dn: &str, username: &str) -> Result<BTreeSet<String>, Unavailable> {
        let settings = self.settings;
        let failed = |error| Unavailable::new("groupdn", format!("the search for groups failed: {error}"));
        if settings.anonymous_group_search {
            self.connection.bind("", "").await.map_err(failed)?;
        }
        let attributes = [if settings.groupattr.is_empty() { "cn" } else { settings.groupattr.as_str() }];
        let mut entries = Vec::new();
        if settings.use_token_groups {
            let any = encoded("groupfilter", Ok("(objectClass=*)".to_owned()))?;
            let own = self.search(dn, &any, &["tokenGroups"]);
            let users = self.connection.search(&own).await.map_err(failed)?;
            for sid in users.first().map(|user| user.values("tokenGroups")).unwrap_or_default() {
                let base = format!("<SID={}>", hex::encode(sid));
                // "1.1" asks for no attributes, so the name is the CN in the DN.
                let group = self.search(&base, &any, &["1.1"]);
                match self.connection.search(&group).await {
                    Ok(found) => entries.extend(found),
                    // The group is in another domain.
                    Err(error) if error.is_no_such_object() || error.is_referral() => {}
                    Err(error) => return Err(failed(error)),
                }
            }
        } else if !settings.groupdn.is_empty() {
            let filter = encoded("groupfilter", settings.group_filter(dn, username))?;
            let page_size = settings.max_page_size.clamp(0, i32::MAX.into()) as u32;
            let search =
                Search { subtree: true, page_size, ..self.search(&settings.groupdn, &filter, &attributes) };
            entries = match self.connection.search(&search).await {
                Err(error) if error.is_no_such_object() => Vec::new(),
                found => found.map_err(failed)?,
            };
        }
        let mut groups = BTreeSet::new();
        for entry in &entries {
            let mut values = entry.texts(attributes[0]);
            if values.is_empty() {
                values.push(&entry.dn);
            }
            let upper_case_only = settings.use_pre111_group_cn_behavior;
            groups.extend(values.into_iter().map(|value| names::common_name(value, upper_case_only)));
        }
        Ok(groups)
    }

    /// Returns a search of the entry `base`, without the entries below it.
    fn search<'s>(&self, base: &'s str, filter: &'s [u8], attributes: &'s [&'s str]) -> Search<'s> {
        let dereference = self.settings.dereference();
        Search { base, subtree: false, dereference, filter, attributes, page_size: 0 }
    }
}

fn encoded(check: &'static str, filter: Result<String, String>) -> Result<Vec<u8>, Unavailable> {
    filter.and_then(|filter| names::encode_filter(&filter)).map_err(|why| Unavailable::new(check, why))
}
