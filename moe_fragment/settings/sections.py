"""Re-exports the recipe section classes from their former module path, for backward compatibility."""

from moe_fragment.settings.deepspeed import DeepSpeedConfig as DeepSpeedConfig
from moe_fragment.settings.experts import NO_OUTPUTS as NO_OUTPUTS
from moe_fragment.settings.experts import ExchangeMode as ExchangeMode
from moe_fragment.settings.experts import ExpertsConfig as ExpertsConfig
from moe_fragment.settings.experts import PlacementConfig as PlacementConfig
from moe_fragment.settings.model import ModelConfig as ModelConfig
from moe_fragment.settings.train import MUON_MOMENTUM as MUON_MOMENTUM
from moe_fragment.settings.train import OptimizerName as OptimizerName
from moe_fragment.settings.train import ReplayConfig as ReplayConfig
from moe_fragment.settings.train import TrackersConfig as TrackersConfig
from moe_fragment.settings.train import TrainConfig as TrainConfig
