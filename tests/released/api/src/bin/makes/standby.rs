//! A single-group cluster with a leader zone, and a replica of it that has missed the last writes.

use crate::nodes::{BACKLOG, caught_up, founders, functions, node, steps};
use crate::stores::{Maker, SMALL, until};
use aidb_released::Failure;
use aidb_released::nodes::{ask_one, take_ports, together};
use aidb_released::server::{contents, soon};

impl Maker<'_> {
    pub fn standby(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "standby")?;
        let mut nodes = founders(&[&["--cluster-groups", "1"][..], &BACKLOG].concat());
        for node in &mut nodes {
            node.flags.extend(["--availability-zone".into(), format!("zone-{}", node.name)]);
        }
        let servers = scene.start(&nodes)?;
        soon(|| together(&servers, true))?;
        scene.send(&servers, [steps(0..100), functions()].concat())?;

        // It follows the last node, because `opens` also starts the cluster without the first.
        let standby = [node("standby", 4, &[&SMALL, &["--replicaof", &format!("127.0.0.1 {}", nodes[2].port)]])];
        let replica = scene.start(&standby)?;
        caught_up(&servers[0], &replica)?;

        // Two nodes lead in turn, so that both write a backlog.
        for (leader, writes) in [(&nodes[0], 100..200), (&nodes[1], 200..300)] {
            ask_one(&servers, &["CONFIG", "SET", "cluster-leader-zone", &format!("zone-{}", leader.name)])?;
            until(|| Ok(servers[0].client()?.field("INFO server", "tcp_port")? == leader.port.to_string()))?;
            scene.send(&servers, steps(writes))?;
            caught_up(&servers[0], &replica)?;
        }
        scene.expect("expected-behind.txt", || contents(&mut replica[0].client()?))?;
        drop(replica);

        scene.send(&servers, steps(300..600))?;
        scene.expect("expected.txt", || together(&servers, true))?;
        let holds = "CONFIG GET cluster-leader-zone\t[\"cluster-leader-zone\", \"zone-2\"]\n";
        std::fs::write(scene.case.join("holds.txt"), holds)?;
        scene.write_nodes(nodes.iter().chain(&standby))
    }
}
