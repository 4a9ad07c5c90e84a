"""What all of the runtime shares: configuration, patches, and facts about the process."""
