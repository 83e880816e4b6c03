//! Clusters of 0.2.0: with the new forms, without them, after a recovery, after the return of a removed node, and after `aidb repair`.

use crate::damage::{flip, largest};
use crate::edited::{COLLECTIONS, COMPATIBLE, LATE, LEAVES, STAGES, counted_everywhere};
use crate::expect;
use crate::nodes::{Scene, address, founders, functions, node, spread, steady, steps};
use crate::settings::tell;
use crate::stores::{Maker, SMALL, until};
use aidb::Release;
use aidb_released::nodes::{Node, members, take_ports, together};
use aidb_released::server::{Server, holds, soon};
use aidb_released::{Failure, marks};
use std::process::Command;

fn with_flags(node: &Node, flags: &[&str]) -> Node {
    let mut node = node.clone();
    node.flags.extend(flags.iter().map(|flag| flag.to_string()));
    node
}

impl Scene<'_> {
    /// Notes the keys and members of a cluster, and its `nodes`.
    pub fn note_cluster(&mut self, servers: &[Server], nodes: &[Node]) -> Result<(), Failure> {
        self.expect("expected.txt", || together(servers, false))?;
        std::fs::write(self.case.join("members.txt"), members(&servers[0])?)?;
        self.write_nodes(nodes)
    }
}

impl Maker<'_> {
    /// A cluster with the new forms and its backup, and one whose nodes have `compatible-with`.
    pub fn edited_nodes(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "edited")?;
        let nodes = founders(&["--backup-target", "backups"]);
        let servers = scene.start(&nodes)?;
        steady(&servers)?;
        scene.edit(&servers, "a", &LATE, LEAVES)?;
        scene.send(&servers, functions())?;

        tell(&mut servers[0].client()?, "BACKUP")?;
        let saved = self.case("repository", "cluster-edited")?;
        std::fs::rename(scene.case.join("backups"), saved.join("data"))?;
        expect(&saved, "expected-1.txt", &scene.told()?)?;

        scene.edit(&servers, "b", &STAGES[..4], LEAVES)?;
        scene.note_cluster(&servers, &nodes)?;
        marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)?;
        drop((scene, servers));

        let mut scene = self.scene("cluster", "compatible")?;
        let nodes = founders(&COMPATIBLE);
        let servers = scene.start(&nodes)?;
        steady(&servers)?;
        scene.edit(&servers, "a", &LATE, LEAVES)?;
        scene.note_cluster(&servers, &nodes)
    }

    /// Node 1 has founded the cluster anew, with the nodes 4 and 5. Of the lost nodes, one has met the new cluster, and one has not.
    pub fn recovered(&self) -> Result<(), Failure> {
        const SETTING: &str = "CONFIG GET cluster-replace-after\t[\"cluster-replace-after\", \"900\"]\n";
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "recovered")?;
        let mut lost = founders(&[]);
        lost[1].name = "former-stopped".into();
        lost[2].name = "former-away".into();
        let mut servers = scene.start(&lost)?;
        steady(&servers)?;
        scene.edit(&servers, "a", &LATE, LEAVES)?;
        scene.send(&servers, [steps(0..60), functions()].concat())?;
        tell(&mut servers[1].client()?, "CONFIG SET cluster-replace-after 900")?;
        scene.add_users(&mut servers, SETTING)?;
        // Once the second node has ended, a backup needs the first one in the quorum of every group. So that has all writes then.
        servers.remove(1).stop()?;
        soon(|| servers[0].client()?.ask(&["SAVE"]))?;
        drop(servers);
        std::fs::remove_file(scene.case.join("data/1/dump.rdb"))?;

        let list = [1, 4, 5].map(address).join(",");
        let mut nodes = [1, 4, 5].map(|n| node(&n.to_string(), n, &[&SMALL, &["--cluster-nodes", &list]])).to_vec();
        let first = [with_flags(&nodes[0], &["--cluster-recover"]), nodes[1].clone(), nodes[2].clone()];
        let servers = scene.start(&first)?;
        steady(&servers)?;
        soon(|| servers.iter().try_for_each(|server| holds(&scene.case, server)))?;

        let mut returned = lost[1].spawn(self.aikv(), &scene.case)?;
        until(|| returned.has_ended())?;
        scene.send(&servers, steps(60..120))?;
        nodes.extend_from_slice(&lost[1..]);
        scene.note_cluster(&servers, &nodes)?;
        marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)
    }

    /// Node 2 was let go, and has joined again on its old directory. It has got the new forms in snapshots.
    pub fn rejoined(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "rejoined")?;
        let mut nodes = founders(&["--cluster-rejoin", "yes"]);
        let mut servers = scene.start(&nodes)?;
        steady(&servers)?;
        nodes.push(node("4", 4, &[&SMALL, &["--cluster-join", &address(1)]]));
        servers.extend(scene.start(&nodes[3..])?);
        steady(&servers)?;
        scene.send(&servers, spread("founded"))?;

        tell(&mut servers[0].client()?, &format!("CLUSTER FORGET {}", address(2)))?;
        until(|| servers[1].has_ended())?;
        servers.remove(1);
        steady(&servers)?;
        // The node gets only some groups, so the keys with a stored count are in many.
        scene.send(&servers, counted_everywhere())?;
        scene.edit(&servers, "a", &LATE, LEAVES)?;

        servers.insert(1, scene.start(&nodes[1..2])?.remove(0));
        steady(&servers)?;
        scene.send(&servers, steps(0..60))?;
        scene.note_cluster(&servers, &nodes)?;
        marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)
    }

    /// The tables of node 3 have lost entries in `aidb repair`, and it has not started since. It must not serve them, or hand them on.
    pub fn lossy(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "lossy")?;
        let nodes = founders(&[]);
        let mut servers = scene.start(&nodes)?;
        steady(&servers)?;
        scene.send(&servers, spread("sound"))?;
        scene.edit(&servers, "a", &LATE, LEAVES)?;
        scene.note_cluster(&servers, &nodes)?;
        servers.remove(2).stop()?;
        drop(servers);

        let dir = scene.case.join("data/3");
        let table = largest(&dir.join("cluster"), ".sst")?;
        flip(&table)?;
        let repair = Command::new(self.bin.join("aidb")).arg("repair").arg(&dir).output()?;
        if !dir.join("cluster/LOSSY").exists() {
            return Err(format!("the repair has lost nothing: {repair:?}").into());
        }
        let name = table.strip_prefix(scene.case.join("data"))?;
        Ok(std::fs::write(scene.case.join("damaged.txt"), format!("{}\n", name.display()))?)
    }
}
