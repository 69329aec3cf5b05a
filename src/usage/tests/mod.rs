mod codec;
mod fleet;
mod model;
mod schedules;
