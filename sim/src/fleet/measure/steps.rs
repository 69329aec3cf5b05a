//! Recording of the figures that efficiency is computed from.

use std::collections::BTreeMap;

use super::{Admitted, Partition};
use crate::central::Central;
use crate::fleet::world::World;
use crate::workload::Request;

impl World {
    pub(in crate::fleet) fn measure_offer(&mut self, replica: usize, request: &Request) {
        let true_ms = self.true_ms();
        let component = self.links.component(self.replicas[replica].slot);
        let at = self.at;
        let Some(measure) = &mut self.measure else { return };

        measure.central.offer(request, 0, at, true_ms);
        if let Some(cut) = &mut measure.partition {
            cut.central.offer(request, component, at, true_ms);
        }

        if at >= measure.from + self.plan.window() {
            measure.offered += 1;
            self.oracle.figures.measured_offered = measure.offered;
        }
    }

    pub(in crate::fleet) fn measure_rejection(&mut self, wrongful: bool) {
        let window = self.plan.window();
        let Some(measure) = &mut self.measure else { return };
        if wrongful && self.at >= measure.from + window {
            measure.wrongful += 1;
            self.oracle.figures.measured_wrongful = measure.wrongful;
        }
    }

    /// Switches the central counter to new limits, once all replicas have them.
    pub(in crate::fleet) fn measure_change(&mut self, version: usize) {
        if let Some(measure) = &mut self.measure {
            measure.central.change(&self.versions[version]);
        }
    }

    /// Starts measuring a partition. Each side's counter starts with the unspent quota (rights) that its replicas own.
    pub(in crate::fleet) fn measure_partition(&mut self) {
        if self.measure.as_ref().is_none_or(|measure| measure.partition.is_some() || measure.during_partition.is_some())
        {
            return;
        }

        let mut rights: BTreeMap<(usize, usize, u64), i64> = BTreeMap::new();
        let mut sizes: BTreeMap<usize, usize> = BTreeMap::new();
        let mut central = Central::new(&self.plan.quotas, &self.plan.midnights, self.plan.edge.as_millis() as u64);
        let mut flights = Vec::new();
        for number in 0..self.replicas.len() {
            let Some(process) = &self.replicas[number].process else { continue };
            let component = self.links.component(self.replicas[number].slot);
            *sizes.entry(component).or_default() += 1;
            for owned in self.rights_of(number) {
                let left = owned.amount as i64 - self.oracle.charged_by(number, owned.quota, owned.window);
                *rights.entry((component, owned.quota, owned.window)).or_default() += left;
            }
            let pending = process.flights.values();
            flights.extend(pending.map(|flight| (component, flight.permit.reserved_at(), flight.request, flight.ends)));
        }

        let fleet: usize = sizes.values().sum();
        let components = sizes.keys().max().map_or(0, |most| most + 1);
        let parts = (0..components).map(|part| sizes.get(&part).copied().unwrap_or(0) as f64 / fleet as f64).collect();
        central.divide(rights, parts);
        for (component, at, request, ends) in flights {
            central.expect(component, &request, at.unix_ms(), ends);
        }

        let first_window = self.true_ms() / self.plan.quotas[0].window().ms().get();
        let before = self.oracle.first_quota().collect();
        if let Some(measure) = &mut self.measure {
            measure.partition = Some(Partition { central, before, first_window });
        }
    }

    /// Finishes measuring a partition when it heals.
    pub(in crate::fleet) fn measure_heal(&mut self) {
        let at = self.at;
        let Some(measure) = &mut self.measure else { return };
        let Some(mut cut) = measure.partition.take() else { return };
        cut.central.settle_until(at);

        let counted = |window: &u64| *window >= cut.first_window;
        let by_fleet = (self.oracle.first_quota())
            .filter(|(window, _)| counted(window))
            .map(|(window, sum)| sum - cut.before.get(&window).copied().unwrap_or(0))
            .sum();
        let by_central = cut.central.admitted.iter().filter(|(window, _)| counted(window)).map(|(_, sum)| *sum).sum();
        measure.during_partition = Some(Admitted { by_fleet, by_central });
    }
}
