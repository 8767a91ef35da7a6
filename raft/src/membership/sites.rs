//! Sites in the directory: where each member runs, and which site votes.
//!
//! Without [`SiteRoles`] a site is only a label. With them, only the active site votes, and the
//! members of the standby site are learners. [`super::site_changes`] has the commands.

use std::collections::{BTreeMap, BTreeSet};

use super::directory::{Directory, MembershipError};

/// Feature level from which the directory can have sites.
pub(crate) const SITES_LEVEL: u32 = 5;
/// Maximum length of the name of a site, as for the value of a label in Kubernetes.
const MAX_NAME_BYTES: usize = 63;

/// The sites of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Sites {
    /// The site of each member that has named one, by Raft id.
    pub(crate) by_member: BTreeMap<u64, String>,
    /// `None` if the cluster has no standby site.
    pub roles: Option<SiteRoles>,
}

/// The site that votes, and the site that can take over.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct SiteRoles {
    /// Name of the site that votes.
    pub active: String,
    /// Name of the site that replicates without a vote.
    pub standby: String,
    /// Whether the votes are moving to the standby site. The names are exchanged afterwards.
    pub switching: bool,
}

/// Checks the name of a site.
///
/// # Errors
/// A text with the rules for names.
pub fn check_site_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!("the name of a site must have 1 to {MAX_NAME_BYTES} letters, digits, \"-\", \"_\" or \".\""))
}

impl Sites {
    /// Returns the site of the member with this Raft id.
    pub fn of(&self, raft_id: u64) -> Option<&str> {
        self.by_member.get(&raft_id).map(String::as_str)
    }

    /// Returns whether a member is in the active site.
    pub(crate) fn is_active(&self, raft_id: u64) -> bool {
        self.roles.as_ref().is_some_and(|roles| self.of(raft_id) == Some(&roles.active))
    }

    /// Returns whether a member is in the standby site.
    pub(crate) fn is_standby(&self, raft_id: u64) -> bool {
        self.roles.as_ref().is_some_and(|roles| self.of(raft_id) == Some(&roles.standby))
    }

    /// Returns the Raft ids of the members in the standby site.
    pub(crate) fn standby_members(&self) -> BTreeSet<u64> {
        self.by_member.keys().copied().filter(|id| self.is_standby(*id)).collect()
    }

    /// Returns whether the votes are moving to the standby site.
    pub(crate) fn is_switching(&self) -> bool {
        self.roles.as_ref().is_some_and(|roles| roles.switching)
    }

    /// Refuses a change of votes during a switch.
    pub(crate) fn check_not_switching(&self) -> Result<(), MembershipError> {
        let text = "a switch of sites is in progress; try again when it has ended";
        if self.is_switching() { Err(MembershipError::Invalid(text.into())) } else { Ok(()) }
    }

    /// Returns whether a member has to keep its site.
    /// With a standby site, a typing error in a configuration would otherwise move votes.
    pub(crate) fn is_fixed(&self, raft_id: u64) -> bool {
        self.is_active(raft_id) || self.is_standby(raft_id)
    }

    /// Makes the site of a recovered node the active one. The lost site becomes the standby site.
    pub(super) fn activate_site_of(&mut self, survivor: u64) {
        self.roles = self.roles.take().zip(self.of(survivor)).map(|(former, site)| SiteRoles {
            standby: if former.active == site { former.standby } else { former.active },
            active: site.to_owned(),
            switching: false,
        });
    }
}

impl Directory {
    /// Stores the site that a member has named, if it may. Returns whether the directory changed.
    pub(crate) fn set_site(&mut self, raft_id: u64, site: Option<&str>) -> bool {
        let Some(member) = self.members.iter_mut().find(|member| member.raft_id == raft_id) else {
            return false;
        };
        if self.feature_level < SITES_LEVEL || self.sites.is_fixed(raft_id) || self.sites.of(raft_id) == site
        {
            return false;
        }
        match site {
            Some(site) => self.sites.by_member.insert(raft_id, site.to_owned()),
            None => self.sites.by_member.remove(&raft_id),
        };
        member.voter |= self.sites.is_active(raft_id);
        true
    }

    /// Names the active and the standby site. Exactly the members of the active one shall vote.
    pub(crate) fn set_roles(&mut self, active: &str, standby: &str) {
        self.sites.roles =
            Some(SiteRoles { active: active.into(), standby: standby.into(), switching: false });
        for member in &mut self.members {
            member.voter = self.sites.is_active(member.raft_id);
        }
    }

    /// Ends a switch, and exchanges the roles if the votes have moved. `false` if none is in progress.
    pub(crate) fn end_switch(&mut self, votes_have_moved: bool) -> bool {
        let Some(roles) = self.sites.roles.as_mut().filter(|roles| roles.switching) else { return false };
        roles.switching = false;
        if votes_have_moved {
            let former = roles.clone();
            self.set_roles(&former.standby, &former.active);
        }
        true
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::membership::directory::{DirectoryMember, tests::sample};

    /// Members 1 to 3 in the active site `a`, and 4 to 6 in the standby site `b`.
    pub(crate) fn two_sites(switching: bool) -> Directory {
        let member = |raft_id| DirectoryMember {
            raft_id,
            node_id: format!("n{raft_id}"),
            ..sample().members.remove(0)
        };
        let members = (1..=6).map(member).collect();
        let mut directory = Directory { members, feature_level: SITES_LEVEL, tombstones: vec![], ..sample() };
        for id in 1..=6 {
            assert!(directory.set_site(id, Some(if id <= 3 { "a" } else { "b" })));
        }
        directory.set_roles("a", "b");
        directory.sites.roles.as_mut().unwrap().switching = switching;
        directory
    }

    fn voters(directory: &Directory) -> Vec<u64> {
        directory.members.iter().filter(|member| member.voter).map(|member| member.raft_id).collect()
    }

    #[test]
    fn only_a_directory_with_sites_has_the_new_format() {
        let mut old = sample();
        assert!(!old.set_site(11, Some("a")), "older members could not read it");
        for (directory, format) in [(old, 4), (two_sites(true), 5)] {
            let record = directory.encode(|_| Ok::<_, ()>([4; 32])).unwrap();
            assert_eq!((record[0], Directory::decode(&record).unwrap().0), (format, directory));
        }
    }

    #[test]
    fn changed_configuration_moves_no_vote() {
        let mut directory = two_sites(false);
        assert!(!directory.set_site(1, Some("b")) && !directory.set_site(4, Some("a")));
        assert!(!directory.set_site(1, None) && !directory.set_site(99, Some("a")));
        directory.sites.roles = None;
        assert!(directory.set_site(1, None) && directory.set_site(4, Some("a")));
        assert_eq!(voters(&directory), [1, 2, 3]);
    }

    #[test]
    fn switch_ends_once() {
        for (has_moved, expected) in [(true, [4, 5, 6]), (false, [1, 2, 3])] {
            let mut directory = two_sites(true);
            assert!(directory.end_switch(has_moved) && !directory.end_switch(true));
            assert_eq!(voters(&directory), expected);
        }
    }

    #[test]
    fn recovery_activates_the_site_of_the_survivor() {
        for (survivor, active, standby) in [(1, "a", "b"), (5, "b", "a")] {
            let sites = two_sites(true).adapted_to_cluster([8; 16], 2, survivor).sites;
            let roles = SiteRoles { active: active.into(), standby: standby.into(), switching: false };
            assert_eq!((sites.by_member.len(), sites.roles), (1, Some(roles)));
        }
        assert_eq!(
            two_sites(false).adapted_to_cluster([8; 16], 1, 5).sites.roles,
            None,
            "a copy for a drill"
        );
    }
}
